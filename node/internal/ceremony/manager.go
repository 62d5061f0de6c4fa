// Package ceremony moves shares: a ceremony is opened, approved by operators, carried out by the
// nodes that it names, and closed. Nothing secret leaves this node before recordRelease.
package ceremony

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/share"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

const (
	ceremonyTick   = time.Second      // between two checks of an open ceremony, and after a step that failed
	StepTimeout    = 10 * time.Second // limit of one call to one node
	catchUpTimeout = 2 * time.Second  // how long a holder waits for its state to reach the recipient's
	preparedFor    = 10 * time.Minute // how long a recipient's entry waits for its Open
	maxPrepared    = 64               // how many entries may wait for their Open
	expiryGrace    = 30 * time.Second // how long the others leave an expired ceremony to the leader
	defaultOpenFor = time.Hour
)

// Ceremonies opens ceremonies, runs this node's part of each, and checks requests for its
// shares.
type Ceremonies struct {
	node    *local.Node
	pins    *approval.Pins
	shares  *share.Store
	device  *device.Device
	scratch *Scratch
	survey  *survey.Survey

	importer  Importer
	keepState func() error // see KeepStateBy

	mu      sync.Mutex
	keys    map[fsm.CeremonyID]*recipientKey
	dealt   map[fsm.CeremonyID]*dkek.SubShares
	runners map[fsm.CeremonyID]*runner
}

// recipientKey opens the shares that this node gets in one ceremony. It is in memory only.
type recipientKey struct {
	key   *dkek.RecipientKey
	entry fsm.Signed
	node  dkek.Holder // as entry names this node
	made  time.Time

	imports []byte // the keys of an import, still encrypted to this key
}

func New(n *local.Node, pins *approval.Pins, shares *share.Store, device *device.Device, scratch *Scratch, survey *survey.Survey) *Ceremonies {
	return &Ceremonies{
		node: n, pins: pins, shares: shares, device: device, scratch: scratch, survey: survey,
		keys:    make(map[fsm.CeremonyID]*recipientKey),
		dealt:   make(map[fsm.CeremonyID]*dkek.SubShares),
		runners: make(map[fsm.CeremonyID]*runner),
	}
}

// Start registers the calls that other members make, and follows the open ceremonies until the node ends.
func (c *Ceremonies) Start(m *local.Membership) {
	local.Handle(c.node, MethodPrepare, c.answerPrepare)
	local.Handle(c.node, MethodShareState, c.answerShareState)
	local.Handle(c.node, MethodDeal, c.answerDeal)
	local.Handle(c.node, MethodRelease, c.AnswerRelease)
	local.Handle(c.node, MethodEscrow, c.AnswerEscrow)
	local.Handle(c.node, MethodImportKeys, c.answerKeys)
	local.Handle(c.node, MethodReleaseFormer, c.answerReleaseFormer)
	local.Handle(c.node, MethodRekeyCheck, c.answerRekeyCheck)
	c.patch()
	changed := m.State.Watch(fsm.TableCeremonies, fsm.TableSharings, fsm.TableGoverns, fsm.TableMembers)
	c.node.Go(func(ctx context.Context) { c.watch(ctx, changed) })
}

// watch gives every open ceremony a runner and wakes it at every change.
func (c *Ceremonies) watch(ctx context.Context, changed <-chan struct{}) {
	for {
		select {
		case <-ctx.Done():
			c.forgetAll()
			return
		case <-changed:
		}
		view := c.node.View()
		for row := range view.OpenCeremonies() {
			c.runner(row.ID).wake()
		}
		for row := range view.CeremoniesButUses() {
			if c.successorDue(view, row) {
				c.runner(row.ID).wake()
			}
		}
		c.forgetUnopened(view)
	}
}

// runner returns the ceremony's runner, and starts one where there is none.
func (c *Ceremonies) runner(id fsm.CeremonyID) *runner {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := c.runners[id]
	if r == nil {
		r = &runner{all: c, node: c.node, id: id, woken: make(chan struct{}, 1)}
		c.runners[id] = r
		c.node.Go(r.run)
	}
	return r
}

// end forgets everything of a ceremony that has ended.
func (c *Ceremonies) end(id fsm.CeremonyID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.runners, id)
	c.forget(id)
}

func (c *Ceremonies) forget(id fsm.CeremonyID) {
	if k := c.keys[id]; k != nil {
		k.key.Wipe()
		delete(c.keys, id)
	}
	if d := c.dealt[id]; d != nil {
		d.Wipe()
		delete(c.dealt, id)
	}
}

func (c *Ceremonies) forgetAll() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for id := range c.keys {
		c.forget(id)
	}
	for id := range c.dealt {
		c.forget(id)
	}
}

// forgetUnopened drops keys that were made for a ceremony that nobody opened.
func (c *Ceremonies) forgetUnopened(view *fsm.View) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for id, k := range c.keys {
		if _, opened := view.Ceremony(id); !opened && c.node.Now().Sub(k.made) > preparedFor {
			c.forget(id)
		}
	}
}

func (c *Ceremonies) key(id fsm.CeremonyID) *dkek.RecipientKey {
	c.mu.Lock()
	defer c.mu.Unlock()
	if k := c.keys[id]; k != nil {
		return k.key
	}
	return nil
}

func (c *Ceremonies) dealtBy(id fsm.CeremonyID) *dkek.SubShares {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.dealt[id]
}

// ErrLost: a ceremony needs a key or a dealt secret that was in memory only, and the process
// was restarted.
var ErrLost = errors.New("node: a node of this ceremony was restarted and has lost its key for it: open the ceremony again")
