//go:build rig

package rig

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// fault is something that goes wrong at one or several nodes.
type fault struct {
	name string
	card bool // only with cards in readers
	once bool // only in a run of every fault once, not in one for a time
	// strike causes it. It returns a function that ends it, or nil if it has ended.
	strike func(r *rig, n *proctest.Node) (heal func())
}

func allFaults() []fault {
	return []fault{
		{name: "killed", strike: (*rig).killed},
		{name: "leader killed", strike: func(r *rig, _ *proctest.Node) func() { return r.killed(r.leader()) }},
		{name: "paused", strike: func(r *rig, n *proctest.Node) func() {
			r.machines.pause(n)
			return func() { r.machines.resume(n) }
		}},
		{name: "cut off from its peers", strike: func(r *rig, n *proctest.Node) func() {
			r.machines.cut(n)
			return func() { r.machines.join(n, r.addresses[n]) }
		}},
		{name: "deaf to one peer", strike: func(r *rig, n *proctest.Node) func() { return r.deaf(n, r.other(n)) }},
		{name: "two do not hear each other", strike: func(r *rig, n *proctest.Node) func() {
			one, two := r.deaf(n, r.other(n)), r.deaf(r.other(n), n)
			return func() { one(); two() }
		}},
		{name: "majority lost", strike: (*rig).majorityLost},
		{name: "all lost power", strike: (*rig).allLostPower},
		{name: "rolling restart", strike: func(r *rig, _ *proctest.Node) func() { return r.rolling(func(*proctest.Node) {}) }},
		{name: "rolling upgrade", strike: (*rig).upgraded},
		{name: "moved to another address", strike: (*rig).moved},
		{name: "burnt down and replaced", strike: (*rig).burntDown},
		{name: "disk full", strike: (*rig).diskFull},
		{name: "clock two minutes wrong", strike: (*rig).clockWrong},
		{name: "another cluster's data", strike: (*rig).foreign},
		{name: "two disks stolen", strike: (*rig).stolen},
		{name: "card pulled", card: true, strike: (*rig).pulled},
		{name: "pcscd killed", card: true, strike: func(r *rig, n *proctest.Node) func() {
			r.machines.at(n, "pkill", "-KILL", "pcscd")
			return func() {}
		}},
		{name: "card burnt and replaced", card: true, strike: (*rig).cardBurnt},
		{name: "card replaced in the console", card: true, once: true, strike: (*rig).cardBurntInConsole},
		{name: "two cards burnt and replaced", card: true, strike: func(r *rig, n *proctest.Node) func() {
			one, two := r.cardBurnt(n), r.cardBurnt(r.other(n))
			return func() { one(); two() }
		}},
	}
}

func (r *rig) killed(n *proctest.Node) func() {
	r.machines.kill(n)
	return func() { r.machines.start(n) }
}

func (r *rig) deaf(n, to *proctest.Node) func() {
	r.machines.deafen(n, r.addresses[to], true)
	return func() { r.machines.deafen(n, r.addresses[to], false) }
}

func (r *rig) pulled(n *proctest.Node) func() {
	r.machines.at(n, "card.sh", "pull")
	return func() { r.machines.at(n, "card.sh", "plug") }
}

// majorityLost leaves two of five nodes. They still sign, and refuse every change.
func (r *rig) majorityLost(n *proctest.Node) func() {
	first := slices.Index(r.Nodes, n)
	ring := slices.Concat(r.Nodes[first:], r.Nodes[:first])
	for _, lost := range ring[:3] {
		r.machines.kill(lost)
	}
	for _, left := range ring[3:] {
		c := r.NewClient(left)
		if err := r.sign(r.T.Context(), c); err != nil {
			r.T.Errorf("without a majority %s does not sign: %v", left.Name, err)
		}
		ctx, cancel := context.WithTimeout(r.T.Context(), 5*time.Second)
		key, err := c.CreateKey(ctx, api.KeyCreateRequest{Name: fmt.Sprintf("%s-minority-%d-%s", r.l.Folder, len(r.tolls), left.Name), Type: "ecdsa-p256"})
		cancel()
		if err == nil {
			r.T.Errorf("without a majority %s has made %s", left.Name, key.Name)
		}
	}
	return func() {
		for _, lost := range ring[:3] {
			r.machines.start(lost)
		}
	}
}

func (r *rig) allLostPower(*proctest.Node) func() {
	for _, n := range r.Nodes {
		r.machines.kill(n)
	}
	return func() {
		for _, n := range r.Nodes {
			r.machines.start(n)
		}
	}
}

// rolling stops one node after the other, changes it, and starts it again. Meanwhile a client
// that knows two nodes signs, without an error.
func (r *rig) rolling(change func(*proctest.Node)) func() {
	r.T.Helper()
	var two probe
	c, ended := r.NewClient(r.Nodes[:2]...), make(chan struct{})
	ctx, cancel := context.WithCancel(r.T.Context())
	go func() {
		defer close(ended)
		two.run(ctx, 20*time.Millisecond, func(ctx context.Context, _ int) error { return r.sign(ctx, c) })
	}()
	for _, n := range r.Nodes {
		r.machines.stop(n)
		change(n)
		r.machines.start(n)
		r.awaitWell()
	}
	cancel()
	<-ended
	if failed := two.failures(); len(failed) > 0 {
		r.T.Errorf("%d signatures of a client that knows two nodes failed, the first with %v", len(failed), failed[0])
	}
	return nil
}
