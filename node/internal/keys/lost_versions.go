package keys

import (
	"context"
	"crypto/sha256"
	"fmt"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// MethodLost asks a member which versions of a key its device has kept from an earlier incarnation.
	MethodLost = "key.lost"
	// lostTimeout is how long a new version waits for the answers. A member that is silent for so
	// long, or has no lost version of any key, is not asked during lostPause: it would delay every new
	// version. The pause ends, since an object is not listed while it is being adopted.
	lostTimeout = 2 * time.Second
	lostPause   = 5 * time.Second
)

type lostQuestion struct {
	Name        string `cbor:"1,keyasint"`
	Incarnation uint64 `cbor:"2,keyasint"`
	Index       uint64 `cbor:"3,keyasint"` // of the asking node's state
}

type lostAnswer struct {
	Versions []lostVersion `cbor:"1,keyasint,omitempty"`
	// None says that the device has no lost version of any key.
	None bool `cbor:"2,keyasint,omitempty"`
}

type lostVersion struct {
	N      uint64 `cbor:"1,keyasint"`
	Public []byte `cbor:"2,keyasint,omitempty"`
	node   string // the member that has it
}

// lostMemory says which members need not be asked for lost versions.
type lostMemory struct {
	mu    sync.Mutex
	skips map[dkek.NodeID]lostSkip
}

type lostSkip struct {
	of    lostHolder
	until time.Time
}

// lostHolder is what an answer is about.
type lostHolder struct {
	incarnation uint64
	serial      string
}

func (l *lostMemory) skipped(id dkek.NodeID, of lostHolder) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	skip := l.skips[id]
	return skip.of == of && time.Now().Before(skip.until)
}

func (l *lostMemory) skip(id dkek.NodeID, skip lostSkip) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.skips == nil {
		l.skips = map[dkek.NodeID]lostSkip{}
	}
	l.skips[id] = skip
}

func (k *Keys) answerLost(ctx context.Context, _ *fsm.Member, q lostQuestion) (lostAnswer, error) {
	ctx, cancel := context.WithTimeout(ctx, k.node.ScaleTimeout(lostTimeout))
	defer cancel()
	if err := k.node.WaitApplied(ctx, q.Index); err != nil {
		return lostAnswer{}, err
	}
	view := k.node.View()
	if cluster, ok := view.Cluster(); !ok || cluster.Incarnation != q.Incarnation {
		return lostAnswer{}, &fsm.Error{Code: fsm.Conflict, Message: "this node is in another incarnation"}
	}
	if k.device.Usable() != nil {
		_, _ = k.device.Look(ctx) // just after a start; Open says what is wrong
	}
	if err := k.device.Slots().Open(ctx); err != nil {
		return lostAnswer{}, err
	}
	all := k.device.Slots().LostVersions(view)
	answer := lostAnswer{None: len(all) == 0}
	for _, lost := range all {
		if lost.Of(q.Name) {
			answer.Versions = append(answer.Versions, lostVersion{N: lost.N, Public: lost.Public})
		}
	}
	return answer, nil
}

// lostVersions returns the versions of a key that a restore or a recovery has lost, as far as the
// devices of the members that answer have kept them.
func (k *Keys) lostVersions(ctx context.Context, view *fsm.View, name string) (versions []lostVersion) {
	cluster, ok := view.Cluster()
	if !ok || cluster.Incarnation == 1 {
		return nil
	}
	q := lostQuestion{Name: name, Incarnation: cluster.Incarnation, Index: view.Index()}
	answers := local.QueryMembers(ctx, k.node, view, lostTimeout, func(bounded context.Context, m *fsm.Member) (answer lostAnswer) {
		of := lostHolder{incarnation: cluster.Incarnation}
		if m.Device != nil {
			of.serial = m.Device.Serial
		}
		if k.lost.skipped(m.ID, of) {
			return answer
		}
		var err error
		if m.ID == k.node.ID() {
			answer, err = k.answerLost(bounded, nil, q)
		} else {
			err = k.node.CallMember(bounded, m.ID, MethodLost, q, &answer)
		}
		if err == nil && answer.None || err != nil && bounded.Err() != nil && ctx.Err() == nil {
			k.lost.skip(m.ID, lostSkip{of, time.Now().Add(lostPause)})
		}
		return answer
	})
	for _, a := range answers {
		for _, v := range a.Result.Versions {
			if v.node = a.Member.Name; v.N <= fsm.MaxKeyVersionNumber {
				versions = append(versions, v)
			}
		}
	}
	return versions
}

// notLost refuses to give a lost key's name, or a lost version's number, to another key. public is
// the SHA-256 of the new version's public key, if it is known.
func (k *Keys) notLost(ctx context.Context, view *fsm.View, m *making, public dkek.Hash) error {
	if _, repeated := view.VersionByRequest(m.request); repeated {
		return nil
	}
	_, exists := view.Key(m.key.Name)
	var other *lostVersion
	for _, v := range k.lostVersions(ctx, view, m.key.Name) {
		if v.N == m.n && len(v.Public) > 0 && sha256.Sum256(v.Public) == public {
			return nil // it is the lost version
		}
		if !exists || v.N == m.n {
			other = &v
		}
	}
	if other == nil {
		return ctx.Err()
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("%s@%d is a key from before a restore or recovery, which the device of %s keeps aside: "+
		"adopt it, or delete it at each node to free the name: nodectl device aside --node %[3]s", m.key.Name, other.N, other.node)}
}

// reserveLost keeps a rotation from taking the number of a lost version. It returns the number that
// the rotation gets.
func (k *Keys) reserveLost(ctx context.Context, view *fsm.View, caller local.Caller, key *fsm.Key) (uint64, error) {
	var highest uint64
	for _, v := range k.lostVersions(ctx, view, key.Name) {
		highest = max(highest, v.N)
	}
	if highest < key.Next() {
		return key.Next(), ctx.Err()
	}
	if err := k.node.AwaitKindSupport(ctx, fsm.KindKeyReserve, "a rotation past versions that are kept aside"); err != nil {
		return 0, err
	}
	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	_, err := k.node.Propose(ctx, k.node.NewCommand(caller, local.NewRequestID(), &fsm.KeyReserve{Name: key.Name, Through: highest}))
	return highest + 1, err
}
