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
// and node ID as context, the deterministic CBOR of a pinRecord.
const (
	PinsFile   = "pins"
	pinMagic   = "KCPINS1\n"
	pinPurpose = "pins"
)

// pinRecord is the chain of operator sets that this node has verified, the one
// in force last. It grows by one link for each govern ceremony.
type pinRecord struct {
	Sets        []fsm.OperatorSet `cbor:"1,keyasint"`
	DualControl bool              `cbor:"2,keyasint,omitempty"` // see [Pins.DualControl]
}

// Records are the other records of a running node that the pins depend on. A node that does not run needs none.
type Records struct {
	// Cited reports whether a share went to another ceremony than by on the approvals of the same
	// provision.
	Cited func(provision, by fsm.CeremonyID) bool
	// BeforeChange, if set, is called with a state whose later operators were verified, before they
	// are pinned. It must not call the Pins.
	BeforeChange func(*fsm.View)
}

// Pins keeps the operators that this node believes. The replicated state names operators too, but
// a lying leader could have written that. So pins change only by what the operators pinned before
// have signed.
type Pins struct {
	node    *local.Node
	records Records
	box     *secret.Box

	mu          sync.Mutex // the file and sets
	sets        []fsm.OperatorSet
	dualControl bool
	governErr   error // why the newest govern record was not followed
}

// Open reads the pins; there are none before init or join.
func Open(n *local.Node, records Records) (*Pins, error) {
	box, err := n.DeriveBox(pinPurpose)
	if err != nil {
		return nil, err
	}
	p := &Pins{node: n, records: records, box: box}
	content, err := n.Files().Read(PinsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return p, nil
	}
	if err != nil {
		return nil, fmt.Errorf("node: pins: %w", err)
	}
	if p.sets, err = p.open(content); err != nil {
		return nil, fmt.Errorf("node: pins: the file %q is damaged, so this node cannot tell who may approve: "+
			"restore it, or remove this node and join again with an empty data folder: %w", PinsFile, err)
	}
	return p, nil
}

// Complete returns an error if a node that is in a cluster has no pins. Init and join write them
// before the node enters the cluster. Without them it would believe no operator, and release no
// share.
func (p *Pins) Complete() error {
	if p.Set().Number == 0 {
		return fmt.Errorf("node: pins: the file %q is missing, so this node cannot tell who may approve: "+
			"put it back, or remove this node and join again with an empty data folder", PinsFile)
	}
	return nil
}

func (p *Pins) context() []byte {
	id := p.node.ID()
	return append([]byte(pinMagic), id[:]...)
}

func (p *Pins) open(content []byte) ([]fsm.OperatorSet, error) {
	if len(content) < len(pinMagic) || string(content[:len(pinMagic)]) != pinMagic {
		return nil, errors.New("not a pins file of this version")
	}
	plain, err := p.box.Open(content[len(pinMagic):], p.context())
	if err != nil {
		return nil, err
	}
	var record pinRecord
	p.dualControl = local.WireDecoder.Unmarshal(plain, &record) == nil && record.DualControl
	return parsePins(plain)
}

// parsePins reads a chain of operator sets: at least one, each valid, numbered
// without a gap, all of one cluster.
func parsePins(plain []byte) ([]fsm.OperatorSet, error) {
	var record pinRecord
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

// save writes sets to disk, and then makes them what this node believes.
func (p *Pins) save(sets []fsm.OperatorSet) error { return p.saveWith(sets, false) }

func (p *Pins) saveWith(sets []fsm.OperatorSet, dualControl bool) error {
	plain, err := local.WireEncoder.Marshal(pinRecord{Sets: sets, DualControl: dualControl})
	if err != nil {
		return err
	}
	if err := p.node.Files().Write(PinsFile, append([]byte(pinMagic), p.box.Seal(plain, p.context())...)); err != nil {
		return fmt.Errorf("node: pins: %w", err)
	}
	p.sets, p.dualControl = sets, dualControl
	return nil
}

// Begin pins the first operators of a cluster that this node initialises.
func (p *Pins) Begin(set fsm.OperatorSet) error {
	if err := set.Validate(); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.save([]fsm.OperatorSet{set})
}

// Adopt pins the operators that an operator's join token names. The chain comes from a member,
// which is not believed. One of its links must have the token's number and digest, which
// determine the whole set. Each later set must be signed by the operators of the one before.
func (p *Pins) Adopt(cluster dkek.ClusterID, chain []fsm.OperatorSetRecord, govern uint64, digest dkek.Hash) error {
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
	return p.save(sets)
}

// Set returns the operator set that this node believes. Before init or join it has no operators,
// so that nothing is approved.
func (p *Pins) Set() fsm.OperatorSet {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.sets) == 0 {
		return fsm.OperatorSet{}
	}
	return p.sets[len(p.sets)-1]
}

// first returns the number of the oldest set that is pinned.
func (p *Pins) first() uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.sets) == 0 {
		return 0
	}
	return p.sets[0].Number
}

// At returns the set with this reference, if this node has verified it.
func (p *Pins) At(ref fsm.OperatorSetRef) (fsm.OperatorSet, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, set := range p.sets {
		if set.Number == ref.Number {
			return set, set.Digest() == ref.Digest
		}
	}
	return fsm.OperatorSet{}, false
}

// Err says why this node does not believe the operators that the log names, or
// nil.
func (p *Pins) Err() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.governErr
}

// Start follows the govern records that were committed.
func (p *Pins) Start(m *local.Membership) {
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
			if err := p.follow(p.node.View()); err != nil {
				p.node.Logger().Error("pins: the log names operators that this node does not believe: it releases no share for them", "reason", err)
			}
		}
	})
}

// CatchUp pins the operator sets of a state now, and not a moment after it was applied. Err says if
// one is not believed.
func (p *Pins) CatchUp(view *fsm.View) { _ = p.follow(view) }

// follow verifies every later link from the set that is pinned.
func (p *Pins) follow(view *fsm.View) (err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	defer func() { p.governErr = err }()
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
	if p.records.BeforeChange != nil && len(sets) > len(p.sets) {
		p.records.BeforeChange(view)
	}
	return p.saveWith(sets, dualControl)
}

// ResealPins seals the file of pins again, under the next secret.
func ResealPins(r *local.Resealer) error {
	return r.ResealFile(PinsFile, pinPurpose, func(content []byte, former, next *secret.Box) ([]byte, error) {
		if len(content) < len(pinMagic) {
			return nil, local.ErrNeitherSecretOpens
		}
		magic := content[:len(pinMagic):len(pinMagic)]
		sealed, err := local.ResealData(content[len(pinMagic):], append(magic, r.NodeID[:]...), former, next)
		if sealed == nil {
			return nil, err
		}
		return append(magic, sealed...), nil
	})
}

// Reseal seals the pins under the next secret.
func (p *Pins) Reseal(with *local.Resealer) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return with.ResealAndSwapBox(pinPurpose, &p.box, ResealPins)
}
