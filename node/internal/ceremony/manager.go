// Package ceremony moves shares: a ceremony is opened, approved by operators, carried out by the
// nodes that it names, and closed. Nothing secret leaves this node before commitAndJournalRelease.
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
	stepInterval       = time.Second      // between two checks of an open ceremony, and after a step that failed
	PeerCallTimeout    = 10 * time.Second // limit of one call to one node
	catchUpTimeout     = 2 * time.Second  // how long a holder waits for its state to reach the recipient's
	preparedKeyTTL     = 10 * time.Minute // how long a recipient's entry waits for its Open
	maxRecipientKeys   = 64               // how many entries may wait for their Open
	followerCloseDelay = 30 * time.Second // how long the others leave an expired ceremony to the leader
	defaultCeremonyTTL = time.Hour
)

// Manager opens ceremonies, runs this node's part of each, and checks requests for its
// shares.
type Manager struct {
	node            *local.Node
	pinnedOperators *approval.PinnedOperators
	shares          *share.Store
	device          *device.Device
	scratch         *ScratchManager
	survey          *survey.Survey

	keyImporter  KeyImporter
	persistState func() error // see SetPersistState

	mu             sync.Mutex
	recipientKeys  map[fsm.CeremonyID]*preparedRecipient
	dealtSubShares map[fsm.CeremonyID]*dkek.SubShares
	runners        map[fsm.CeremonyID]*runner
}

// preparedRecipient opens the shares that this node gets in one ceremony. It is in memory only.
type preparedRecipient struct {
	key       *dkek.RecipientKey
	entry     fsm.Signed
	signedAs  dkek.Holder // as entry names this node
	createdAt time.Time

	encryptedImportKeys []byte // the keys of an import, still encrypted to this key
}

func New(n *local.Node, pins *approval.PinnedOperators, shares *share.Store, device *device.Device, scratch *ScratchManager, survey *survey.Survey) *Manager {
	return &Manager{
		node: n, pinnedOperators: pins, shares: shares, device: device, scratch: scratch, survey: survey,
		recipientKeys:  make(map[fsm.CeremonyID]*preparedRecipient),
		dealtSubShares: make(map[fsm.CeremonyID]*dkek.SubShares),
		runners:        make(map[fsm.CeremonyID]*runner),
	}
}

// Start registers the calls that other members make, and follows the open ceremonies until the node ends.
func (c *Manager) Start(m *local.Membership) {
	local.Handle(c.node, MethodPrepare, c.handlePrepare)
	local.Handle(c.node, MethodShareState, c.handleShareState)
	local.Handle(c.node, MethodDeal, c.handleDeal)
	local.Handle(c.node, MethodRelease, c.HandleRelease)
	local.Handle(c.node, MethodEscrow, c.HandleEscrow)
	local.Handle(c.node, MethodImportKeys, c.handleImportKeys)
	local.Handle(c.node, MethodReleaseFormer, c.handleReleaseFormer)
	local.Handle(c.node, MethodRekeyCheck, c.handleRekeyCheck)
	c.injectMisbehaviour()
	changed := m.State.Watch(fsm.TableCeremonies, fsm.TableSharings, fsm.TableGoverns, fsm.TableMembers)
	c.node.Go(func(ctx context.Context) { c.watchCeremonies(ctx, changed) })
}

// watchCeremonies gives every open ceremony a runner and wakes it at every change.
func (c *Manager) watchCeremonies(ctx context.Context, changed <-chan struct{}) {
	for {
		select {
		case <-ctx.Done():
			c.wipeAllSecrets()
			return
		case <-changed:
		}
		view := c.node.View()
		for row := range view.OpenCeremonies() {
			c.ensureRunner(row.ID).wake()
		}
		for row := range view.CeremoniesButUses() {
			if c.isSuccessorDue(view, row) {
				c.ensureRunner(row.ID).wake()
			}
		}
		c.wipeStalePreparedKeys(view)
	}
}

// ensureRunner returns the ceremony's runner, and starts one where there is none.
func (c *Manager) ensureRunner(id fsm.CeremonyID) *runner {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := c.runners[id]
	if r == nil {
		r = &runner{manager: c, node: c.node, id: id, wakeCh: make(chan struct{}, 1)}
		c.runners[id] = r
		c.node.Go(r.run)
	}
	return r
}

// removeRunnerAndWipe forgets everything of a ceremony that has ended.
func (c *Manager) removeRunnerAndWipe(id fsm.CeremonyID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.runners, id)
	c.wipeSecretsLocked(id)
}

func (c *Manager) wipeSecretsLocked(id fsm.CeremonyID) {
	if k := c.recipientKeys[id]; k != nil {
		k.key.Wipe()
		delete(c.recipientKeys, id)
	}
	if d := c.dealtSubShares[id]; d != nil {
		d.Wipe()
		delete(c.dealtSubShares, id)
	}
}

func (c *Manager) wipeAllSecrets() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for id := range c.recipientKeys {
		c.wipeSecretsLocked(id)
	}
	for id := range c.dealtSubShares {
		c.wipeSecretsLocked(id)
	}
}

// wipeStalePreparedKeys drops keys that were made for a ceremony that nobody opened.
func (c *Manager) wipeStalePreparedKeys(view *fsm.View) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for id, k := range c.recipientKeys {
		if _, opened := view.Ceremony(id); !opened && c.node.Now().Sub(k.createdAt) > preparedKeyTTL {
			c.wipeSecretsLocked(id)
		}
	}
}

func (c *Manager) recipientKeyFor(id fsm.CeremonyID) *dkek.RecipientKey {
	c.mu.Lock()
	defer c.mu.Unlock()
	if k := c.recipientKeys[id]; k != nil {
		return k.key
	}
	return nil
}

func (c *Manager) subSharesFor(id fsm.CeremonyID) *dkek.SubShares {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.dealtSubShares[id]
}

// ErrLost: a ceremony needs a key or a dealt secret that was in memory only, and the process
// was restarted.
var ErrLost = errors.New("node: a node of this ceremony was restarted and has lost its key for it: open the ceremony again")
