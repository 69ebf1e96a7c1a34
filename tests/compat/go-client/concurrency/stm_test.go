package concurrency

import (
	"errors"
	"fmt"
	"math/rand"
	"strconv"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	. "kv/go-client/harness"
)

var isolations = map[string]concurrency.Isolation{
	"serializable snapshot": concurrency.SerializableSnapshot,
	"serializable":          concurrency.Serializable,
	"repeatable reads":      concurrency.RepeatableReads,
}

func number(text string) int { n, _ := strconv.Atoi(text); return n }

func TestTransfersKeepTheSumOfAllAccounts(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	for name, isolation := range isolations {
		t.Run(name, func(t *testing.T) {
			const accounts, workers, transfers = 10, 20, 5
			for i := range accounts {
				Must(client.Put(Context(t), fmt.Sprint("account/", i), "100"))(t)
			}
			ctx := Context(t, 100*time.Second)
			var all sync.WaitGroup
			for worker := range workers {
				random := rand.New(rand.NewSource(int64(worker)))
				all.Go(func() {
					for range transfers {
						from, to, sum := fmt.Sprint("account/", random.Intn(accounts)), fmt.Sprint("account/", random.Intn(accounts)), random.Intn(50)
						_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
							stm.Put(from, strconv.Itoa(number(stm.Get(from))-sum))
							stm.Put(to, strconv.Itoa(number(stm.Get(to))+sum))
							return nil
						}, concurrency.WithIsolation(isolation), concurrency.WithAbortContext(ctx))
						if err != nil {
							t.Error(err)
						}
					}
				})
			}
			all.Wait()
			total := 0
			for _, kv := range Must(client.Get(Context(t), "account/", clientv3.WithPrefix()))(t).Kvs {
				total += number(string(kv.Value))
			}
			Equal(t, "sum", total, accounts*100)
		})
	}
}

func TestIsolationLevelsNoticeAReadThatHasChanged(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	for name, isolation := range isolations {
		t.Run(name, func(t *testing.T) {
			Must(client.Put(Context(t), "a", "1"))(t)
			Must(client.Put(Context(t), "b", "1"))(t)
			runs := 0
			_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
				if runs++; number(stm.Get("a"))+number(stm.Get("b")) < 2 {
					return nil
				}
				if runs == 1 { // somebody else takes a meanwhile
					Must(client.Put(Context(t), "a", "0"))(t)
				}
				stm.Put("b", "0")
				return nil
			}, concurrency.WithIsolation(isolation))
			if err != nil {
				t.Fatal(err)
			}
			Equal(t, "runs", runs, 2)
			Equal(t, "b", string(Must(client.Get(Context(t), "b"))(t).Kvs[0].Value), "1")
		})
	}
	t.Run("read committed", func(t *testing.T) {
		Must(client.Put(Context(t), "a", "1"))(t)
		Must(client.Put(Context(t), "b", "1"))(t)
		runs := 0
		_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
			runs++
			stm.Get("a")
			Must(client.Put(Context(t), "a", "0"))(t)
			stm.Put("b", "0")
			return nil
		}, concurrency.WithIsolation(concurrency.ReadCommitted))
		if err != nil {
			t.Fatal(err)
		}
		Equal(t, "runs", runs, 1)
		Equal(t, "b", string(Must(client.Get(Context(t), "b"))(t).Kvs[0].Value), "0")
	})
}

func TestSTMDetails(t *testing.T) {
	t.Parallel()
	client := Start(t).Members[0].Client(t)
	put := Must(client.Put(Context(t), "old", "x"))(t).Header.Revision
	response, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
		Equal(t, "revision of a key", stm.Rev("old"), put)
		Equal(t, "revision of no key", stm.Rev("none"), 0)
		Equal(t, "value of no key", stm.Get("none"), "")
		stm.Put("new", "y")
		Equal(t, "own write", stm.Get("new"), "y")
		stm.Del("old")
		Equal(t, "own deletion", stm.Get("old"), "")
		return nil
	}, concurrency.WithPrefetch("old", "none"))
	if err != nil {
		t.Fatal(err)
	}
	Equal(t, "succeeded at", fmt.Sprint(response.Succeeded, response.Header.Revision), fmt.Sprint(true, put+1))
	got := Must(client.Get(Context(t), "", clientv3.WithPrefix()))(t)
	Equal(t, "keys", fmt.Sprintf("%d %s=%s", got.Count, got.Kvs[0].Key, got.Kvs[0].Value), "1 new=y")

	abort := errors.New("abort")
	_, err = concurrency.NewSTM(client, func(stm concurrency.STM) error {
		stm.Put("new", "z")
		return abort
	})
	if !errors.Is(err, abort) {
		t.Errorf("error is %v", err)
	}
	Equal(t, "revision after an abort", Must(client.Get(Context(t), "new"))(t).Header.Revision, put+1)
}
