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
	// PeerCallTimeout is the usual limit on one call to another node.
	PeerCallTimeout = 10 * time.Second

	// stepInterval is how often a runner steps if nothing wakes it, and also the minimum delay
	// after a step that failed.
	stepInterval = time.Second

	// catchUpTimeout is how long a node waits for its replicated state to catch up with that of a
	// caller that requests a share or delivers the keys of an import.
	catchUpTimeout = 2 * time.Second

	// preparedKeyTTL is the age after which a recipient key may be wiped if its ceremony was not opened.
	preparedKeyTTL = 10 * time.Minute

	// maxRecipientKeys limits the number of recipient keys in memory, including those of open
	// ceremonies.
	maxRecipientKeys = 64

	// followerCloseDelay is how long a follower waits for the leader to close an expired ceremony
	// before it does so itself.
	followerCloseDelay = 30 * time.Second

	// defaultCeremonyTTL is the lifetime of a ceremony if [Options.Expires] is zero.
	defaultCeremonyTTL = time.Hour
)

// A Manager opens ceremonies, runs this node's part of each, and handles other nodes' requests for
// its shares. It is safe for concurrent use.
//
// For each open ceremony, the Manager starts a [runner]: a goroutine that repeatedly reads the
// replicated state and performs this node's next step.
//
// The Manager also holds two secrets for a ceremony, which must not be written to disk: the recipient
// key, with which this node decrypts what it receives, and the sub-shares that it has dealt. Both are
// wiped at the latest when the ceremony's [runner] exits. If the ceremony has no runner, they are wiped
// when the Manager sees that it is closed.
type Manager struct {
	node            *local.Node
	pinnedOperators *approval.PinnedOperators // verifies approvals
	shares          *share.Store              // this node's shares of the DKEK
	device          *device.Device            // this node's own HSM
	scratch         *ScratchManager           // provides the device in which shares are tested
	survey          *survey.Collector         // what members report about their shares and devices

	keyImporter  KeyImporter  // see [Manager.SetKeyImporter]
	persistState func() error // see [Manager.SetPersistState]

	mu             sync.Mutex // protects the following fields
	recipientKeys  map[fsm.CeremonyID]*preparedRecipient
	dealtSubShares map[fsm.CeremonyID]*dkek.SubShares
	runners        map[fsm.CeremonyID]*runner
	supply         *supply // nil unless operators are supplying a DKEK
}

// A preparedRecipient holds the key with which this node decrypts the shares or keys that it
// receives in one ceremony. It is created before the ceremony is opened, because the request that
// the operators approve contains the public key.
type preparedRecipient struct {
	key       *dkek.RecipientKey
	statement fsm.Signed  // the signed [fsm.RecipientStatement] that announces the public key
	signedAs  dkek.Holder // this node's ID, and the fingerprint of the node key that signed the statement
	createdAt time.Time

	// encryptedImportKeys holds the private keys of a key import, encrypted to key. It is nil until
	// they arrive, and in other kinds of ceremony.
	encryptedImportKeys []byte
}

// New returns a Manager. It runs no ceremonies until [Manager.Start] is called.
func New(
	node *local.Node, pinnedOperators *approval.PinnedOperators, shares *share.Store,
	device *device.Device, scratch *ScratchManager, survey *survey.Collector,
) *Manager {
	return &Manager{
		node:            node,
		pinnedOperators: pinnedOperators,
		shares:          shares,
		device:          device,
		scratch:         scratch,
		survey:          survey,
		recipientKeys:   make(map[fsm.CeremonyID]*preparedRecipient),
		dealtSubShares:  make(map[fsm.CeremonyID]*dkek.SubShares),
		runners:         make(map[fsm.CeremonyID]*runner),
	}
}

// Start registers the handlers for calls from other members, and starts a goroutine that runs the
// open ceremonies until the node shuts down.
func (m *Manager) Start(membership *local.Membership) {
	local.Handle(m.node, MethodPrepare, m.handlePrepare)
	local.Handle(m.node, MethodShareState, m.handleShareState)
	local.Handle(m.node, MethodDeal, m.handleDeal)
	local.Handle(m.node, MethodRelease, m.HandleRelease)
	local.Handle(m.node, MethodEscrow, m.HandleEscrow)
	local.Handle(m.node, MethodImportKeys, m.handleImportKeys)
	local.Handle(m.node, MethodReleaseFormer, m.handleReleaseFormer)
	local.Handle(m.node, MethodRekeyCheck, m.handleRekeyCheck)
	m.injectMisbehaviour() // does nothing unless built with the test tag "faults"

	// TableGoverns holds the changes of operators and policy.
	changed := membership.State.Watch(fsm.TableCeremonies, fsm.TableSharings, fsm.TableGoverns, fsm.TableMembers)
	m.node.Go(func(ctx context.Context) { m.watchCeremonies(ctx, changed) })
}

// watchCeremonies waits for signals on changed. After each, it wakes the runner of every ceremony that
// may have work left, and starts the runners that are missing. When ctx is done, it wipes all secrets and
// returns.
func (m *Manager) watchCeremonies(ctx context.Context, changed <-chan struct{}) {
	for {
		select {
		case <-ctx.Done():
			m.wipeAllSecrets()
			return
		case <-changed:
		}

		view := m.node.View()
		for row := range view.OpenCeremonies() {
			m.ensureRunner(row.ID).wake()
		}
		// A provision can announce a reshare, its successor, which the same approvals cover. The runner
		// of the provision opens that reshare, so it is needed even after the provision has closed. The
		// loop skips the ceremonies that approve key operations, of which there can be very many.
		for row := range view.CeremoniesExceptKeyUses() {
			if m.isSuccessorDue(view, row) {
				m.ensureRunner(row.ID).wake()
			}
		}
		m.wipeSecretsOfClosedCeremonies(view)
		m.wipeStalePreparedKeys(view)
	}
}

// ensureRunner returns the runner of a ceremony, and starts one if there is none.
func (m *Manager) ensureRunner(id fsm.CeremonyID) *runner {
	m.mu.Lock()
	defer m.mu.Unlock()
	r := m.runners[id]
	if r == nil {
		r = &runner{manager: m, node: m.node, id: id, wakeCh: make(chan struct{}, 1)}
		m.runners[id] = r
		m.node.Go(r.run)
	}
	return r
}

// removeRunnerAndWipe unregisters a runner that is exiting, and wipes the secrets of its ceremony.
func (m *Manager) removeRunnerAndWipe(id fsm.CeremonyID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.runners, id)
	m.wipeSecretsLocked(id)
}

// wipeSecretsLocked wipes and removes the recipient key and the dealt sub-shares of a ceremony.
// The caller must hold m.mu.
func (m *Manager) wipeSecretsLocked(id fsm.CeremonyID) {
	if prepared := m.recipientKeys[id]; prepared != nil {
		prepared.key.Wipe()
		delete(m.recipientKeys, id)
	}
	if subShares := m.dealtSubShares[id]; subShares != nil {
		subShares.Wipe()
		delete(m.dealtSubShares, id)
	}
}

// wipeAllSecrets wipes the recipient keys and the dealt sub-shares of all ceremonies.
func (m *Manager) wipeAllSecrets() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.wipeSupplyLocked()
	for id := range m.recipientKeys {
		m.wipeSecretsLocked(id)
	}
	for id := range m.dealtSubShares {
		m.wipeSecretsLocked(id)
	}
}

// wipeSecretsOfClosedCeremonies wipes the secrets of the ceremonies that are closed in view and have no
// runner.
//
// Normally the runner wipes the secrets, once it has finished using them. But on a node that lags, a
// ceremony can open and close between two wake-ups of watchCeremonies, and then never gets a runner.
func (m *Manager) wipeSecretsOfClosedCeremonies(view *fsm.View) {
	m.mu.Lock()
	defer m.mu.Unlock()
	wipeIfClosed := func(id fsm.CeremonyID) {
		if row, ok := view.Ceremony(id); ok && row.Outcome != fsm.OutcomeOpen && m.runners[id] == nil {
			m.wipeSecretsLocked(id)
		}
	}
	for id := range m.recipientKeys {
		wipeIfClosed(id)
	}
	for id := range m.dealtSubShares { // [Manager.EnterShares] stores sub-shares without a runner
		wipeIfClosed(id)
	}
}

// wipeStalePreparedKeys wipes the recipient keys that are older than preparedKeyTTL and whose
// ceremony is not in view. Such a key is left over when an attempt to open a ceremony fails.
func (m *Manager) wipeStalePreparedKeys(view *fsm.View) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for id, prepared := range m.recipientKeys {
		if _, exists := view.Ceremony(id); !exists && m.node.Now().Sub(prepared.createdAt) > preparedKeyTTL {
			m.wipeSecretsLocked(id)
		}
	}
}

// recipientKeyFor returns this node's decryption key for a ceremony, or nil if it has none.
func (m *Manager) recipientKeyFor(id fsm.CeremonyID) *dkek.RecipientKey {
	m.mu.Lock()
	defer m.mu.Unlock()
	if prepared := m.recipientKeys[id]; prepared != nil {
		return prepared.key
	}
	return nil
}

// subSharesFor returns the sub-shares that this node has dealt in a ceremony, or nil if it has none.
func (m *Manager) subSharesFor(id fsm.CeremonyID) *dkek.SubShares {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.dealtSubShares[id]
}

// ErrLost is returned when a ceremony needs a recipient key or sub-shares that are no longer in
// memory, typically because the process was restarted. A new ceremony must then be opened.
var ErrLost = errors.New(
	"node: a participating node was restarted and lost its temporary key for this ceremony: open the ceremony again")
