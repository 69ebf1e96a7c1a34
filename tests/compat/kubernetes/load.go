package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/kubernetes"
)

const (
	namespaces = 8
	writers    = 8
	pageSize   = 100
)

// change is a text that an object was given, and when that was acknowledged or seen. No text: the object was deleted.
type change struct {
	text string
	at   time.Time
}

// object is a ConfigMap that a single writer changes, so that its changes have an order that is known from outside.
type object struct {
	namespace, name string
	stored          *corev1.ConfigMap // as the last answer had it; nil if it was deleted

	// Under the lock of the load. The first one is that it was not there; the one behind those that are acknowledged, if any,
	// is on its way.
	sent         []change
	acknowledged int
}

func (o *object) key() string { return o.namespace + "/" + o.name }

// load changes objects without end, while others list and watch them, and knows what they have to see.
type load struct {
	clients []*kubernetes.Clientset
	objects []*object
	byKey   map[string]*object

	mu       sync.Mutex
	watchers []*watcher

	writes, retries, lists, expired atomic.Int64
	longest                         atomic.Int64 // time until a change was acknowledged, in ns
	filled                          sync.WaitGroup
}

func newLoad(clients []*kubernetes.Clientset, count int) *load {
	l := &load{clients: clients, byKey: map[string]*object{}}
	for i := range namespaces {
		name := fmt.Sprintf("load-%d", i)
		value(clients[0].CoreV1().Namespaces().Create(within(time.Minute),
			&corev1.Namespace{Name: name}, metav1.CreateOptions{}))
	}
	for i := range count {
		o := &object{namespace: fmt.Sprintf("load-%d", i%namespaces), name: fmt.Sprintf("object-%06d", i)}
		o.sent, o.acknowledged = []change{{}}, 1
		l.objects = append(l.objects, o)
		l.byKey[o.key()] = o
	}
	return l
}

// run keeps the load up while the given function runs.
func (l *load) run(meanwhile func()) {
	watching, stopWatching := context.WithCancel(context.Background())
	defer stopWatching()
	for i, client := range l.clients {
		for _, namespace := range []string{"", "load-0", "load-1"} {
			w := &watcher{load: l, client: client, namespace: namespace, seen: map[string][]change{}}
			w.name = fmt.Sprintf("watcher of %q at server %d", namespace, i)
			list := value(client.CoreV1().ConfigMaps(namespace).List(within(time.Minute), metav1.ListOptions{Limit: 1}))
			l.watchers = append(l.watchers, w)
			go w.follow(watching, list.ResourceVersion)
		}
	}
	busy, stop := context.WithCancel(context.Background())
	var all sync.WaitGroup
	l.filled.Add(writers)
	for i := range writers {
		all.Go(func() { l.write(busy, i) })
	}
	for i := range l.clients {
		all.Go(func() { l.list(busy, i) })
	}
	meanwhile()
	stop()
	all.Wait()
	for _, w := range l.watchers {
		await("the "+w.name, w.complete)
	}
	for i := range l.clients {
		l.listOnce(i)
	}
}

func (l *load) write(busy context.Context, me int) {
	client := l.clients[me%len(l.clients)]
	var mine []*object
	for i := me; i < len(l.objects); i += writers {
		mine = append(mine, l.objects[i])
	}
	for _, o := range mine {
		l.change(client, o, l.text())
	}
	l.filled.Done()
	for busy.Err() == nil {
		o, text := mine[rand.IntN(len(mine))], l.text()
		if o.stored != nil && rand.IntN(10) == 0 {
			text = "" // goes
		}
		l.change(client, o, text)
	}
}

// text is one that no object had before.
func (l *load) text() string {
	return fmt.Sprintf("%d %s", l.writes.Add(1), strings.Repeat("x", rand.IntN(2000)))
}

// change gives an object a text, whatever happens to the servers.
func (l *load) change(client *kubernetes.Clientset, o *object, text string) {
	l.mu.Lock()
	o.sent = append(o.sent, change{text: text})
	l.mu.Unlock()
	began := time.Now()
	for {
		stored, err := send(client, o, text)
		if err != nil {
			// Whether that was written is not known: it either was, or all is as before.
			l.retries.Add(1)
			stored = l.read(client, o)
			if found := textOf(stored); found != text {
				if found != textOf(o.stored) {
					log.Fatalf("%s was acknowledged with %.20q, and has %.20q", o.key(), textOf(o.stored), found)
				}
				continue
			}
		}
		o.stored = stored
		break
	}
	took := time.Since(began)
	l.mu.Lock()
	defer l.mu.Unlock()
	o.sent[o.acknowledged].at = time.Now()
	o.acknowledged++
	l.longest.Store(max(l.longest.Load(), int64(took)))
}

func send(client *kubernetes.Clientset, o *object, text string) (*corev1.ConfigMap, error) {
	maps := client.CoreV1().ConfigMaps(o.namespace)
	if text == "" {
		return nil, maps.Delete(within(10*time.Second), o.name, metav1.DeleteOptions{
			Preconditions: &metav1.Preconditions{ResourceVersion: &o.stored.ResourceVersion},
		})
	}
	if o.stored == nil {
		return maps.Create(within(10*time.Second), &corev1.ConfigMap{
			Name: o.name, Data: map[string]string{"text": text},
		}, metav1.CreateOptions{})
	}
	next := o.stored.DeepCopy()
	next.Data["text"] = text
	return maps.Update(within(10*time.Second), next, metav1.UpdateOptions{})
}

// read asks until there is an answer, which is nil if there is no such object.
func (l *load) read(client *kubernetes.Clientset, o *object) (found *corev1.ConfigMap) {
	await("an answer about "+o.key(), func() (err error) {
		found, err = client.CoreV1().ConfigMaps(o.namespace).Get(within(5*time.Second), o.name, metav1.GetOptions{})
		if errors.IsNotFound(err) {
			found, err = nil, nil
		}
		return err
	})
	return found
}

func textOf(stored *corev1.ConfigMap) string {
	if stored == nil {
		return ""
	}
	return stored.Data["text"]
}

func (l *load) list(busy context.Context, server int) {
	for busy.Err() == nil {
		l.listOnce(server)
		time.Sleep(100 * time.Millisecond)
	}
}

// listOnce reads all objects in pages, which together have to be the state at one moment since it was called.
func (l *load) listOnce(server int) {
	l.mu.Lock()
	before := map[string]int{}
	for _, o := range l.objects {
		before[o.key()] = o.acknowledged - 1
	}
	l.mu.Unlock()

	found := map[string]string{}
	options, revision := metav1.ListOptions{Limit: pageSize}, ""
	for {
		page, err := l.clients[server].CoreV1().ConfigMaps("").List(within(20*time.Second), options)
		if errors.IsResourceExpired(err) {
			l.expired.Add(1)
			return
		}
		if err != nil {
			l.retries.Add(1)
			return
		}
		if revision != "" && revision != page.ResourceVersion {
			log.Fatalf("a page of revision %s follows one of %s", page.ResourceVersion, revision)
		}
		revision = page.ResourceVersion
		for _, item := range page.Items {
			found[item.Namespace+"/"+item.Name] = item.Data["text"]
		}
		if options.Continue = page.Continue; options.Continue == "" {
			break
		}
	}
	l.lists.Add(1)

	l.mu.Lock()
	defer l.mu.Unlock()
	for _, o := range l.objects {
		possible := o.sent[before[o.key()]:]
		if !slices.ContainsFunc(possible, func(c change) bool { return c.text == found[o.key()] }) {
			log.Fatalf("server %d lists %s with %.20q: it had %d texts since, but not that", server, o.key(), found[o.key()], len(possible))
		}
	}
}

// watcher hears of all changes in a namespace, or in all of them.
type watcher struct {
	*load
	name, namespace string
	client          *kubernetes.Clientset
	seen            map[string][]change // under the lock of the load
}

func (w *watcher) follow(ctx context.Context, from string) {
	for ctx.Err() == nil {
		stream, err := w.client.CoreV1().ConfigMaps(w.namespace).Watch(ctx, metav1.ListOptions{
			ResourceVersion: from, AllowWatchBookmarks: true,
		})
		if err != nil {
			w.fallenBehind(err)
			time.Sleep(100 * time.Millisecond)
			continue
		}
		for event := range stream.ResultChan() {
			if event.Type == watch.Error {
				w.fallenBehind(errors.FromObject(event.Object))
				break
			}
			item := event.Object.(*corev1.ConfigMap)
			from = item.ResourceVersion
			if event.Type == watch.Bookmark {
				continue
			}
			text := item.Data["text"]
			if event.Type == watch.Deleted {
				text = ""
			}
			w.mu.Lock()
			key := item.Namespace + "/" + item.Name
			w.seen[key] = append(w.seen[key], change{text, time.Now()})
			w.mu.Unlock()
		}
		stream.Stop()
	}
}

// fallenBehind ends the test if a watch cannot go on where it was.
func (w *watcher) fallenBehind(err error) {
	if errors.IsResourceExpired(err) || errors.IsGone(err) {
		log.Fatalf("the %s fell behind: %v", w.name, err)
	}
}

// complete says what the watcher still lacks. That it saw something else than was written ends the test.
func (w *watcher) complete() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	missing := 0
	for _, o := range w.objects {
		if w.namespace != "" && w.namespace != o.namespace {
			continue
		}
		seen, sent := w.seen[o.key()], o.sent[1:]
		for i := range min(len(seen), len(sent)) {
			if seen[i].text != sent[i].text {
				log.Fatalf("the %s saw %.20q as change %d of %s, which was %.20q", w.name, seen[i].text, i, o.key(), sent[i].text)
			}
		}
		if len(seen) > len(sent) {
			log.Fatalf("the %s saw %d changes of %s, of %d", w.name, len(seen), o.key(), len(sent))
		}
		missing += len(sent) - len(seen)
	}
	if missing > 0 {
		return fmt.Errorf("%d changes have not come", missing)
	}
	return nil
}

// delays are the times from acknowledgement to event, sorted.
func (l *load) delays() (all []time.Duration) {
	for _, w := range l.watchers {
		for key, seen := range w.seen {
			for i, each := range seen {
				all = append(all, max(0, each.at.Sub(l.byKey[key].sent[i+1].at)))
			}
		}
	}
	slices.Sort(all)
	return all
}
