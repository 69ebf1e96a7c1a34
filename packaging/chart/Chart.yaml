apiVersion: v2
name: kv
description: A cluster that speaks etcd's API
type: application
version: 0.1.0
appVersion: "0.1.0"
