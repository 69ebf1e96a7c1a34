// Package upstream imports the packages whose tests run.py runs, so that `go mod tidy` keeps their dependencies.
package upstream

import (
	_ "go.etcd.io/etcd/tests/v3/common"
	_ "go.etcd.io/etcd/tests/v3/e2e"
)
