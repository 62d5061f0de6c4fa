// Package approval verifies that the right people have approved a ceremony, without trusting the
// replicated state.
//
// The state machine checks approvals too, but a malicious Raft leader can send a node a forged state
// with other operators, or without a key's approval rule. Each node therefore pins the operators and the
// rules: it verifies their signatures and stores them on its own disk. Before it releases a share or
// performs an operation that needs approval, it verifies the approvals against these pinned copies.
//
// Start with [PinnedOperators], whose method [PinnedOperators.VerifyCurrentApproval] authorises the
// ceremonies that move shares. [PinnedRules] does the same for the approval rules of individual keys.
//
// An operator set is a numbered list of the operators, with the number of approvals that they must give.
//
// The package maintains these invariants:
//
//   - The first pinned operator set comes from the creation of the cluster or from a join token. Each
//     later set was signed by enough operators of the set before it.
//   - Once dual control is pinned, only a policy that the pinned operators have signed turns it off.
//   - A pinned rule is replaced only by a rule that has the approvals which the pinned rule requires.
//     It stays pinned even if it disappears from the replicated state.
//   - A rule that requires approval is bound to the key's versions as well as to its name, so that it
//     cannot be bypassed by presenting a version under another name.
//   - Operators and rules are written to disk before they take effect.
package approval

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// The pinned operators are stored in the data directory, in the file OperatorsFile. It consists of
// operatorsFileMagic followed by the deterministic CBOR encoding of an operatorsRecord, which is sealed
// (encrypted and authenticated) with a key derived from the node's seal secret and operatorsBoxPurpose.
const (
	OperatorsFile       = "pins"
	operatorsFileMagic  = "KCPINS1\n"
	operatorsBoxPurpose = "pins"
)

// operatorsRecord is the plaintext of [OperatorsFile].
type operatorsRecord struct {
	// Sets is the chain of operator sets that this node has verified, with the current set last. Each
	// approved change of the operators or the policy appends one.
	Sets []fsm.OperatorSet `cbor:"1,keyasint"`
	// DualControl is the value of [PinnedOperators.DualControl].
	DualControl bool `cbor:"2,keyasint,omitempty"`
}

// Hooks connects [PinnedOperators] to other records on the node's disk. The zero value is sufficient for
// reading the operators of a node that is not running.
type Hooks struct {
	// A reshare can cite a provision ceremony, which means that it inherits the provision's approvals
	// instead of collecting its own. Only one reshare may do so. CitedByOther reports whether this node
	// has already released a share in a ceremony that cited provision, other than reshare.
	CitedByOther func(provision, reshare fsm.CeremonyID) bool

	// BeforeChange, if not nil, is called just before new operator sets are pinned. The node uses it to
	// save the signed changes on its disk, for a later restore from an older backup.
	//
	// lastVerified is the number of the newest set that is about to be pinned. If view has sets with
	// higher numbers, they failed verification and may be forged. BeforeChange must not call methods of
	// PinnedOperators, whose mutex is held.
	BeforeChange func(view *fsm.View, lastVerified uint64)
}

// PinnedOperators holds the operators that this node trusts. It is safe for concurrent use.
//
// The replicated state also lists the operators, but a malicious leader could have written that list.
// The node therefore pins its first operator set when it creates or joins the cluster, and accepts each
// later set only if enough operators of the previous set have signed it. It retains the earlier sets, so
// that it can still verify old approvals.
type PinnedOperators struct {
	node  *local.Node
	hooks Hooks
	box   *secret.Box // seals the file; replaced by Reseal while mu is held

	mu          sync.Mutex        // guards the file and the following fields
	sets        []fsm.OperatorSet // oldest first; empty until the node creates or joins a cluster
	dualControl bool              // see DualControl
	syncErr     error             // the result of the last call to verifyAndPin
}

// LoadPinnedOperators reads the pinned operators from the node's data directory. A missing file is not
// an error, since a node has none until it creates or joins a cluster.
func LoadPinnedOperators(node *local.Node, hooks Hooks) (*PinnedOperators, error) {
	box, err := node.DeriveBox(operatorsBoxPurpose)
	if err != nil {
		return nil, err
	}
	p := &PinnedOperators{node: node, hooks: hooks, box: box}

	content, err := node.Files().Read(OperatorsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return p, nil
	}
	if err != nil {
		return nil, fmt.Errorf("node: pins: cannot read the list of trusted operators: %w", err)
	}
	if err := p.loadSealed(content); err != nil {
		return nil, fmt.Errorf("node: pins: the file %q is damaged, so this node has no list of trusted operators: "+
			"restore it, or "+hints.For(cause.NodeUnusable)+": %w", OperatorsFile, err)
	}
	return p, nil
}

// CheckInitialised returns an error if no operators are pinned. It is meant for a node that belongs to a
// cluster. Such a node wrote the file before it entered the cluster, so the file must have been lost.
// Without it, the node would trust no operator and release no share.
func (p *PinnedOperators) CheckInitialised() error {
	if p.Current().Number == 0 { // sets are numbered from 1
		return fmt.Errorf("node: pins: the file %q is missing, so this node has no list of trusted operators: "+
			"restore it, or "+hints.For(cause.NodeUnusable), OperatorsFile)
	}
	return nil
}

// sealContext returns the additional data that is authenticated with the file's contents. It binds the
// file to its format and to this node.
func (p *PinnedOperators) sealContext() []byte {
	id := p.node.ID()
	return append([]byte(operatorsFileMagic), id[:]...)
}

// loadSealed decrypts the contents of the file, and stores its operator sets and dual control setting in p.
func (p *PinnedOperators) loadSealed(content []byte) error {
	sealed, ok := bytes.CutPrefix(content, []byte(operatorsFileMagic))
	if !ok {
		return errors.New("unrecognised file format or version")
	}
	plaintext, err := p.box.Open(sealed, p.sealContext())
	if err != nil {
		return err
	}
	var record operatorsRecord
	if err := local.WireDecoder.Unmarshal(plaintext, &record); err != nil {
		return err
	}
	p.dualControl = record.DualControl
	p.sets, err = parseOperatorSets(plaintext) // decodes the record again, and validates its sets
	return err
}

// parseOperatorSets decodes an operatorsRecord and returns its operator sets. There must be at least
// one, and they must be valid, consecutively numbered, and all of the same cluster.
func parseOperatorSets(plaintext []byte) ([]fsm.OperatorSet, error) {
	var record operatorsRecord
	if err := local.WireDecoder.Unmarshal(plaintext, &record); err != nil {
		return nil, err
	}
	for i, set := range record.Sets {
		if err := set.Validate(); err != nil {
			return nil, err
		}
		if i > 0 && (set.Number != record.Sets[i-1].Number+1 || set.Cluster != record.Sets[0].Cluster) {
			return nil, errors.New("the operator sets in the file are not consecutive or belong to different clusters")
		}
	}
	if len(record.Sets) == 0 {
		return nil, errors.New("the file contains no operator set")
	}
	return record.Sets, nil
}

// saveInitialLocked is like saveLocked, with dual control off. If the cluster uses dual control,
// verifyAndPin pins that setting once the node has the replicated state.
func (p *PinnedOperators) saveInitialLocked(sets []fsm.OperatorSet) error {
	return p.saveLocked(sets, false /* dualControl */)
}

// saveLocked writes sets and dualControl to disk and, if that succeeds, stores them in p. The caller
// must hold p.mu.
func (p *PinnedOperators) saveLocked(sets []fsm.OperatorSet, dualControl bool) error {
	plaintext, err := local.WireEncoder.Marshal(operatorsRecord{Sets: sets, DualControl: dualControl})
	if err != nil {
		return err
	}
	sealed := p.box.Seal(plaintext, p.sealContext())
	content := append([]byte(operatorsFileMagic), sealed...)
	if err := p.node.Files().Write(OperatorsFile, content); err != nil {
		return fmt.Errorf("node: pins: cannot save the list of trusted operators: %w", err)
	}
	p.sets, p.dualControl = sets, dualControl
	return nil
}

// PinInitial pins the first operator set of a cluster that this node is creating.
func (p *PinnedOperators) PinInitial(set fsm.OperatorSet) error {
	if err := set.Validate(); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.saveInitialLocked([]fsm.OperatorSet{set})
}

// PinFromJoinToken pins the operators of a cluster that this node is joining.
//
// The join token comes from an operator and is trusted. It identifies one operator set by tokenNumber
// and tokenDigest. chain comes from a member and is not trusted. It must contain that set, and each
// later set must be signed by the operators of its predecessor. Earlier sets are ignored.
func (p *PinnedOperators) PinFromJoinToken(
	cluster dkek.ClusterID, chain []fsm.OperatorSetRecord, tokenNumber uint64, tokenDigest dkek.Hash,
) error {
	var sets []fsm.OperatorSet
	for i := range chain {
		record := &chain[i]
		if len(sets) == 0 {
			// Skip records until the token's set is found.
			set := record.Set
			if set.Number == tokenNumber && set.Cluster == cluster && set.Digest() == tokenDigest {
				if err := set.Validate(); err != nil {
					return fmt.Errorf("node: pins: the join token refers to an invalid operator set: %w", err)
				}
				sets = append(sets, set)
			}
			continue
		}
		next, err := fsm.VerifyOperatorChange(sets[len(sets)-1], record)
		if err != nil {
			return fmt.Errorf("node: pins: cannot verify that operator set %d was approved by set %d: %w",
				record.Number, record.Number-1, err)
		}
		sets = append(sets, next)
	}
	if len(sets) == 0 {
		return fmt.Errorf("node: pins: the contacted member sent operators that do not match the join token "+
			"(set %d, digest %v): do not trust that member, and ask an operator for a new token",
			tokenNumber, tokenDigest)
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	return p.saveInitialLocked(sets)
}

// Current returns the newest pinned operator set. If none is pinned, it returns the zero set, which has
// no operators and approves nothing.
func (p *PinnedOperators) Current() fsm.OperatorSet {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.sets) == 0 {
		return fsm.OperatorSet{}
	}
	return p.sets[len(p.sets)-1]
}

// oldestSetNumber returns the number of the oldest pinned operator set, or 0 if there is none.
func (p *PinnedOperators) oldestSetNumber() uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.sets) == 0 {
		return 0
	}
	return p.sets[0].Number
}

// Lookup returns the operator set that ref identifies, and reports whether this node has pinned it. The
// set need not be the current one.
func (p *PinnedOperators) Lookup(ref fsm.OperatorSetRef) (fsm.OperatorSet, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, set := range p.sets {
		if set.Number == ref.Number {
			return set, set.Digest() == ref.Digest
		}
	}
	return fsm.OperatorSet{}, false
}

// SyncErr returns the error, if any, from the most recent attempt to verify and pin the operator sets
// in the replicated state.
func (p *PinnedOperators) SyncErr() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.syncErr
}

// Start starts a goroutine that verifies and pins each new operator set when it is committed. The
// goroutine runs until the node stops.
func (p *PinnedOperators) Start(membership *local.Membership) {
	changed := membership.State.Watch(fsm.TableGoverns) // the table of operator sets
	p.node.Go(func(ctx context.Context) {
		for {
			select {
			case <-ctx.Done():
				return
			case <-changed:
			}
			if err := p.node.Failpoint(ctx, "govern committed"); err != nil {
				return
			}
			if err := p.verifyAndPin(p.node.View()); err != nil {
				p.node.Logger().Error(
					"pins: cannot accept a change of operators; this node will not release its DKEK share for the "+
						"new operators; "+hints.For(cause.Undiagnosed),
					"reason", err)
			}
		}
	})
}

// Sync verifies and pins the new operator sets in view, without waiting for the goroutine of Start to do
// so. [PinnedOperators.SyncErr] reports a failure.
func (p *PinnedOperators) Sync(view *fsm.View) { _ = p.verifyAndPin(view) }

// verifyAndPin verifies the operator sets in view that follow the current one, and pins them together
// with the dual control setting. It records its result in p.syncErr.
//
// If a set is invalid, it returns an error, but still pins the sets before it. Otherwise a forged set
// could make the node continue to trust operators that a valid change has removed.
func (p *PinnedOperators) verifyAndPin(view *fsm.View) (err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	defer func() { p.syncErr = err }()
	if len(p.sets) == 0 {
		return nil // there is no trusted set to start from
	}

	sets, dualControl := p.sets, p.dualControl
	var verifyErr error
	for record := range view.OperatorChanges(sets[len(sets)-1].Number + 1) {
		next, err := fsm.VerifyOperatorChange(sets[len(sets)-1], record)
		if err != nil {
			verifyErr = fmt.Errorf("node: pins: cannot verify operator set %d: %w", record.Number, err)
			break
		}
		sets = append(slices.Clip(sets), next) // Clip keeps append from writing to the array of p.sets
		// Each change of the operator set also states the policy. Take it from record.Open, the signed
		// ceremony request. The parsing cannot fail, because VerifyOperatorChange has done it already.
		request, _ := fsm.ParseCeremonyRequest(record.Open)
		dualControl = request.Proposal.Policy.DualControl
	}
	// A cluster can be created with dual control on, and nobody signs that first policy. The node
	// therefore lets the unverified policy in view turn dual control on, but never off. It does so only if
	// view is at the newest verified operator set. Otherwise a stale view would turn dual control on again
	// after a signed change has turned it off.
	cluster, ok := view.Cluster()
	if ok && cluster.Policy.DualControl && cluster.Operators.Number == sets[len(sets)-1].Number {
		dualControl = true
	}

	if len(sets) == len(p.sets) && dualControl == p.dualControl {
		return verifyErr
	}
	if p.hooks.BeforeChange != nil && len(sets) > len(p.sets) {
		p.hooks.BeforeChange(view, sets[len(sets)-1].Number)
	}
	saveErr := p.saveLocked(sets, dualControl)
	return errors.Join(verifyErr, saveErr)
}

// ResealOperatorsFile re-encrypts [OperatorsFile] when the node's seal secret is changed. It is
// idempotent. If the operators are loaded, use [PinnedOperators.Reseal] instead.
func ResealOperatorsFile(resealer *local.Resealer) error {
	reseal := func(content []byte, oldBox, newBox *secret.Box) ([]byte, error) {
		if len(content) < len(operatorsFileMagic) {
			return nil, local.ErrNeitherSecretOpens // too short to decrypt with the old or the new secret
		}
		magic, sealed := content[:len(operatorsFileMagic)], content[len(operatorsFileMagic):]
		additionalData := slices.Concat(magic, resealer.NodeID[:]) // as in sealContext
		resealed, err := local.ResealData(sealed, additionalData, oldBox, newBox)
		if resealed == nil {
			return nil, err // err is nil if the file is already sealed under the new secret
		}
		return slices.Concat(magic, resealed), nil
	}
	return resealer.ResealFile(OperatorsFile, operatorsBoxPurpose, reseal)
}

// Reseal re-encrypts [OperatorsFile] under the node's new seal secret, and uses that secret from then on.
func (p *PinnedOperators) Reseal(resealer *local.Resealer) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return resealer.ResealAndSwapBox(operatorsBoxPurpose, &p.box, ResealOperatorsFile)
}
