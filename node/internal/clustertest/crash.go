package clustertest

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Hold is a point at which a node waits until it is killed.
type Hold struct {
	point   string
	Reached atomic.Bool
}

// HoldAt makes a member wait when it first reaches a point.
func HoldAt(m *nodetest.Member, point string) *Hold {
	return HoldWhen(m, point, func() bool { return true })
}

// HoldWhen is HoldAt, but only once a condition is true.
func HoldWhen(m *nodetest.Member, point string, when func() bool) *Hold {
	s := &Hold{point: point}
	OnFailpoint(m.Node, func(ctx context.Context, at string) error {
		if s.Reached.Load() || at == point && when() {
			s.Reached.Store(true) // everything else in this node waits too
			<-ctx.Done()
			return errors.New("killed")
		}
		return nil
	})
	return s
}

// Kill waits until the member has reached the point, ends it there and starts it again.
func (s *Hold) Kill(c *nodetest.Cluster, m *nodetest.Member) {
	c.T.Helper()
	c.Eventually(m.Name+" gets to: "+s.point, s.Reached.Load)
	m.Restart()
}

// Pause makes a member wait at a point, once, until something else has happened.
type Pause struct {
	point           string
	reached, resume chan struct{}
}

// PauseAt makes a member pause when it first reaches a point.
func PauseAt(m *nodetest.Member, point string) *Pause {
	p := &Pause{point, make(chan struct{}), make(chan struct{})}
	var once sync.Once
	OnFailpoint(m.Node, func(ctx context.Context, at string) error {
		if at == point {
			once.Do(func() { close(p.reached) })
			select {
			case <-p.resume:
			case <-ctx.Done():
			}
		}
		return nil
	})
	return p
}

// RunAndResume waits until the member has reached the point, runs do, and lets the member continue.
func (p *Pause) RunAndResume(c *nodetest.Cluster, do func()) {
	c.T.Helper()
	select {
	case <-p.reached:
	case <-time.After(time.Minute):
		c.T.Fatalf("nobody gets to: %s", p.point)
	}
	do()
	close(p.resume)
}

// CrashDuring ends a node during an operation of its device. Whatever it does afterwards reaches
// neither the device nor the other members.
func (f *Fixture) CrashDuring(m *nodetest.Member, at hsmtest.Plan, do func(ctx context.Context)) {
	f.T.Helper()
	ctx, cancel := context.WithCancel(f.T.Context())
	defer cancel()
	at.Flavour = hsmtest.HangBefore
	m.Device.Plan(at)
	done := make(chan struct{})
	go func() {
		defer close(done)
		do(ctx)
	}()
	f.Eventually("the operation is reached", func() bool { return m.Device.Pending() == 0 })
	m.Device.Plan(hsmtest.Plan{Times: -1}) // the device cannot be reached any more
	f.Network.Crash(m.Host)
	cancel()
	<-done
	m.Close()
	m.Device.Heal()
}

// OnFailpoint sets the function that is called at each point of the crash table.
func OnFailpoint(n *node.Node, f func(ctx context.Context, point string) error) {
	LocalOf(n).SetFailpointHook(f)
}
