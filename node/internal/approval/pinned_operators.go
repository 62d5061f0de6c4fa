// Package approval keeps the operators and the rules of keys that this node believes, whatever the
// log says, and checks whether enough people have approved a ceremony.
package approval

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// The file "pins": magic (8) and, sealed in a box of purpose "pins" with magic
// and node ID as context, the deterministic CBOR of a operatorsRecord.
const (
	OperatorsFile       = "pins"
	operatorsFileMagic  = "KCPINS1\n"
	operatorsBoxPurpose = "pins"
)

// operatorsRecord is the chain of operator sets that this node has verified, the one
// in force last. It grows by one link for each govern ceremony.
type operatorsRecord struct {
	Sets        []fsm.OperatorSet `cbor:"1,keyasint"`
	DualControl bool              `cbor:"2,keyasint,omitempty"` // see [PinnedOperators.DualControl]
}

// Hooks are the other records of a running node that the pins depend on. A node that does not run needs none.
type Hooks struct {
	// CitedByOther reports whether a share went to another ceremony than by on the approvals of the same
	// provision.
	CitedByOther func(provision, by fsm.CeremonyID) bool
	// BeforeChange, if set, is called with a state whose later operators were verified, before they
	// are pinned. It must not call the Pins.
	BeforeChange func(*fsm.View)
}

// PinnedOperators keeps the operators that this node believes. The replicated state names operators too, but
// a lying leader could have written that. So pins change only by what the operators pinned before
// have signed.
type PinnedOperators struct {
	node  *local.Node
	hooks Hooks
	box   *secret.Box

	mu          sync.Mutex // the file and sets
	sets        []fsm.OperatorSet
	dualControl bool
	syncErr     error // why the newest govern record was not followed
}

// LoadPinnedOperators reads the pins; there are none before init or join.
func LoadPinnedOperators(n *local.Node, records Hooks) (*PinnedOperators, error) {
	box, err := n.DeriveBox(operatorsBoxPurpose)
	if err != nil {
		return nil, err
	}
	p := &PinnedOperators{node: n, hooks: records, box: box}
	content, err := n.Files().Read(OperatorsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return p, nil
	}
	if err != nil {
		return nil, fmt.Errorf("node: pins: %w", err)
	}
	if p.sets, err = p.unsealAndParse(content); err != nil {
		return nil, fmt.Errorf("node: pins: the file %q is damaged, so this node cannot tell who may approve: "+
			"restore it, or remove this node and join again with an empty data folder: %w", OperatorsFile, err)
	}
	return p, nil
}

// CheckInitialised returns an error if a node that is in a cluster has no pins. Init and join write them
// before the node enters the cluster. Without them it would believe no operator, and release no
// share.
func (p *PinnedOperators) CheckInitialised() error {
	if p.Current().Number == 0 {
		return fmt.Errorf("node: pins: the file %q is missing, so this node cannot tell who may approve: "+
			"put it back, or remove this node and join again with an empty data folder", OperatorsFile)
	}
	return nil
}

func (p *PinnedOperators) sealContext() []byte {
	id := p.node.ID()
	return append([]byte(operatorsFileMagic), id[:]...)
}

func (p *PinnedOperators) unsealAndParse(content []byte) ([]fsm.OperatorSet, error) {
	if len(content) < len(operatorsFileMagic) || string(content[:len(operatorsFileMagic)]) != operatorsFileMagic {
		return nil, errors.New("not a pins file of this version")
	}
	plain, err := p.box.Open(content[len(operatorsFileMagic):], p.sealContext())
	if err != nil {
		return nil, err
	}
	var record operatorsRecord
	p.dualControl = local.WireDecoder.Unmarshal(plain, &record) == nil && record.DualControl
	return parseOperatorSets(plain)
}

// parseOperatorSets reads a chain of operator sets: at least one, each valid, numbered
// without a gap, all of one cluster.
func parseOperatorSets(plain []byte) ([]fsm.OperatorSet, error) {
	var record operatorsRecord
	if err := local.WireDecoder.Unmarshal(plain, &record); err != nil {
		return nil, err
	}
	for i, set := range record.Sets {
		if err := set.Validate(); err != nil {
			return nil, err
		}
		if i > 0 && (set.Number != record.Sets[i-1].Number+1 || set.Cluster != record.Sets[0].Cluster) {
			return nil, errors.New("the chain of operator sets has a gap")
		}
	}
	if len(record.Sets) == 0 {
		return nil, errors.New("no operator set")
	}
	return record.Sets, nil
}

// saveInitialLocked writes sets to disk, and then makes them what this node believes.
func (p *PinnedOperators) saveInitialLocked(sets []fsm.OperatorSet) error {
	return p.saveLocked(sets, false)
}

func (p *PinnedOperators) saveLocked(sets []fsm.OperatorSet, dualControl bool) error {
	plain, err := local.WireEncoder.Marshal(operatorsRecord{Sets: sets, DualControl: dualControl})
	if err != nil {
		return err
	}
	if err := p.node.Files().Write(OperatorsFile, append([]byte(operatorsFileMagic), p.box.Seal(plain, p.sealContext())...)); err != nil {
		return fmt.Errorf("node: pins: %w", err)
	}
	p.sets, p.dualControl = sets, dualControl
	return nil
}

// PinInitial pins the first operators of a cluster that this node initialises.
func (p *PinnedOperators) PinInitial(set fsm.OperatorSet) error {
	if err := set.Validate(); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.saveInitialLocked([]fsm.OperatorSet{set})
}

// PinFromJoinToken pins the operators that an operator's join token names. The chain comes from a member,
// which is not believed. One of its links must have the token's number and digest, which
// determine the whole set. Each later set must be signed by the operators of the one before.
func (p *PinnedOperators) PinFromJoinToken(cluster dkek.ClusterID, chain []fsm.OperatorSetRecord, govern uint64, digest dkek.Hash) error {
	var sets []fsm.OperatorSet
	for i := range chain {
		record := &chain[i]
		if len(sets) > 0 {
			next, err := fsm.VerifyOperatorChange(sets[len(sets)-1], record)
			if err != nil {
				return fmt.Errorf("node: pins: operator set %d is not what set %d signed: %w", record.Number, record.Number-1, err)
			}
			sets = append(sets, next)
		} else if set := record.Set; set.Number == govern && set.Cluster == cluster && set.Digest() == digest {
			if err := set.Validate(); err != nil {
				return fmt.Errorf("node: pins: %w", err)
			}
			sets = append(sets, set)
		}
	}
	if len(sets) == 0 {
		return fmt.Errorf("node: pins: the member did not show the operators that the token names (number %d, digest %v): "+
			"ask an operator for a new token, and distrust that member", govern, digest)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.saveInitialLocked(sets)
}

// Current returns the operator set that this node believes. Before init or join it has no operators,
// so that nothing is approved.
func (p *PinnedOperators) Current() fsm.OperatorSet {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.sets) == 0 {
		return fsm.OperatorSet{}
	}
	return p.sets[len(p.sets)-1]
}

// oldestSetNumber returns the number of the oldest set that is pinned.
func (p *PinnedOperators) oldestSetNumber() uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.sets) == 0 {
		return 0
	}
	return p.sets[0].Number
}

// Lookup returns the set with this reference, if this node has verified it.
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

// SyncErr says why this node does not believe the operators that the log names, or
// nil.
func (p *PinnedOperators) SyncErr() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.syncErr
}

// Start follows the govern records that were committed.
func (p *PinnedOperators) Start(m *local.Membership) {
	changed := m.State.Watch(fsm.TableGoverns)
	p.node.Go(func(ctx context.Context) {
		for {
			select {
			case <-ctx.Done():
				return
			case <-changed:
			}
			if p.node.Failpoint(ctx, "govern committed") != nil {
				return
			}
			if err := p.verifyAndPin(p.node.View()); err != nil {
				p.node.Logger().Error("pins: the log names operators that this node does not believe: it releases no share for them", "reason", err)
			}
		}
	})
}

// Sync pins the operator sets of a state now, and not a moment after it was applied. Err says if
// one is not believed.
func (p *PinnedOperators) Sync(view *fsm.View) { _ = p.verifyAndPin(view) }

// verifyAndPin verifies every later link from the set that is pinned.
func (p *PinnedOperators) verifyAndPin(view *fsm.View) (err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	defer func() { p.syncErr = err }()
	if len(p.sets) == 0 {
		return nil
	}
	sets, dualControl := p.sets, p.dualControl
	for record := range view.OperatorChanges(sets[len(sets)-1].Number + 1) {
		next, err := fsm.VerifyOperatorChange(sets[len(sets)-1], record)
		if err != nil {
			return fmt.Errorf("node: pins: operator set %d: %w", record.Number, err)
		}
		sets = append(sets[:len(sets):len(sets)], next)
		o, _ := fsm.ParseCeremonyRequest(record.Open) // VerifyOperatorChange has parsed it
		dualControl = o.Proposal.Policy.DualControl
	}
	if cluster, ok := view.Cluster(); ok && cluster.Policy.DualControl && cluster.Operators.Number == sets[len(sets)-1].Number {
		dualControl = true // nobody has signed the policy of the first set
	}
	if len(sets) == len(p.sets) && dualControl == p.dualControl {
		return nil
	}
	if p.hooks.BeforeChange != nil && len(sets) > len(p.sets) {
		p.hooks.BeforeChange(view)
	}
	return p.saveLocked(sets, dualControl)
}

// ResealOperatorsFile seals the file of pins again, under the next secret.
func ResealOperatorsFile(r *local.Resealer) error {
	return r.ResealFile(OperatorsFile, operatorsBoxPurpose, func(content []byte, former, next *secret.Box) ([]byte, error) {
		if len(content) < len(operatorsFileMagic) {
			return nil, local.ErrNeitherSecretOpens
		}
		magic := content[:len(operatorsFileMagic):len(operatorsFileMagic)]
		sealed, err := local.ResealData(content[len(operatorsFileMagic):], append(magic, r.NodeID[:]...), former, next)
		if sealed == nil {
			return nil, err
		}
		return append(magic, sealed...), nil
	})
}

// Reseal seals the pins under the next secret.
func (p *PinnedOperators) Reseal(with *local.Resealer) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return with.ResealAndSwapBox(operatorsBoxPurpose, &p.box, ResealOperatorsFile)
}
