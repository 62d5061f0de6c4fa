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
	// MethodLostVersions asks a member which versions of a key its device has kept from an earlier incarnation.
	MethodLostVersions = "key.lost"
	// lostQueryTimeout is how long a new version waits for the answers. A member that is silent for so
	// long, or has no lost version of any key, is not asked during lostSkipTTL: it would delay every new
	// version. The pause ends, since an object is not listed while it is being adopted.
	lostQueryTimeout = 2 * time.Second
	lostSkipTTL      = 5 * time.Second
)

type lostVersionsRequest struct {
	Name        string `cbor:"1,keyasint"`
	Incarnation uint64 `cbor:"2,keyasint"`
	Index       uint64 `cbor:"3,keyasint"` // of the asking node's state
}

type lostVersionsResponse struct {
	Versions []lostVersion `cbor:"1,keyasint,omitempty"`
	// NoneForAnyKey says that the device has no lost version of any key.
	NoneForAnyKey bool `cbor:"2,keyasint,omitempty"`
}

type lostVersion struct {
	Number     uint64 `cbor:"1,keyasint"`
	Public     []byte `cbor:"2,keyasint,omitempty"`
	memberName string // the member that has it
}

// lostSkipCache says which members need not be asked for lost versions.
type lostSkipCache struct {
	mu       sync.Mutex
	byMember map[dkek.NodeID]lostSkipEntry
}

type lostSkipEntry struct {
	scope     lostSkipScope
	expiresAt time.Time
}

// lostSkipScope is what an answer is about.
type lostSkipScope struct {
	incarnation uint64
	serial      string
}

func (l *lostSkipCache) shouldSkip(id dkek.NodeID, of lostSkipScope) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	skip := l.byMember[id]
	return skip.scope == of && time.Now().Before(skip.expiresAt)
}

func (l *lostSkipCache) add(id dkek.NodeID, skip lostSkipEntry) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byMember == nil {
		l.byMember = map[dkek.NodeID]lostSkipEntry{}
	}
	l.byMember[id] = skip
}

func (k *Keys) handleLostVersions(ctx context.Context, _ *fsm.Member, q lostVersionsRequest) (lostVersionsResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, k.node.ScaleTimeout(lostQueryTimeout))
	defer cancel()
	if err := k.node.WaitApplied(ctx, q.Index); err != nil {
		return lostVersionsResponse{}, err
	}
	view := k.node.View()
	if cluster, ok := view.Cluster(); !ok || cluster.Incarnation != q.Incarnation {
		return lostVersionsResponse{}, &fsm.Error{Code: fsm.Conflict, Message: "this node is in another incarnation"}
	}
	if k.device.CheckUsable() != nil {
		_, _ = k.device.Probe(ctx) // just after a start; Open says what is wrong
	}
	if err := k.device.Slots().ScanIfNeeded(ctx); err != nil {
		return lostVersionsResponse{}, err
	}
	all := k.device.Slots().LostVersions(view)
	answer := lostVersionsResponse{NoneForAnyKey: len(all) == 0}
	for _, lost := range all {
		if lost.MatchesKeyName(q.Name) {
			answer.Versions = append(answer.Versions, lostVersion{Number: lost.N, Public: lost.Public})
		}
	}
	return answer, nil
}

// queryLostVersions returns the versions of a key that a restore or a recovery has lost, as far as the
// devices of the members that answer have kept them.
func (k *Keys) queryLostVersions(ctx context.Context, view *fsm.View, name string) (versions []lostVersion) {
	cluster, ok := view.Cluster()
	if !ok || cluster.Incarnation == 1 {
		return nil
	}
	q := lostVersionsRequest{Name: name, Incarnation: cluster.Incarnation, Index: view.Index()}
	answers := local.QueryMembers(ctx, k.node, view, lostQueryTimeout, func(bounded context.Context, m *fsm.Member) (answer lostVersionsResponse) {
		of := lostSkipScope{incarnation: cluster.Incarnation}
		if m.Device != nil {
			of.serial = m.Device.Serial
		}
		if k.lostSkips.shouldSkip(m.ID, of) {
			return answer
		}
		var err error
		if m.ID == k.node.ID() {
			answer, err = k.handleLostVersions(bounded, nil, q)
		} else {
			err = k.node.CallMember(bounded, m.ID, MethodLostVersions, q, &answer)
		}
		if err == nil && answer.NoneForAnyKey || err != nil && bounded.Err() != nil && ctx.Err() == nil {
			k.lostSkips.add(m.ID, lostSkipEntry{of, time.Now().Add(lostSkipTTL)})
		}
		return answer
	})
	for _, a := range answers {
		for _, v := range a.Result.Versions {
			if v.memberName = a.Member.Name; v.Number <= fsm.MaxKeyVersionNumber {
				versions = append(versions, v)
			}
		}
	}
	return versions
}

// checkLostVersionConflict refuses to give a lost key's name, or a lost version's number, to another key. public is
// the SHA-256 of the new version's public key, if it is known.
func (k *Keys) checkLostVersionConflict(ctx context.Context, view *fsm.View, m *versionPlan, public dkek.Hash) error {
	if _, repeated := view.VersionByRequest(m.requestID); repeated {
		return nil
	}
	_, exists := view.Key(m.key.Name)
	var other *lostVersion
	for _, v := range k.queryLostVersions(ctx, view, m.key.Name) {
		if v.Number == m.number && len(v.Public) > 0 && sha256.Sum256(v.Public) == public {
			return nil // it is the lost version
		}
		if !exists || v.Number == m.number {
			other = &v
		}
	}
	if other == nil {
		return ctx.Err()
	}
	return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("%s@%d is a key from before a restore or recovery, which the device of %s keeps aside: "+
		"adopt it, or delete it at each node to free the name: nodectl device aside --node %[3]s", m.key.Name, other.Number, other.memberName)}
}

// reserveLostNumbers keeps a rotation from taking the number of a lost version. It returns the number that
// the rotation gets.
func (k *Keys) reserveLostNumbers(ctx context.Context, view *fsm.View, caller local.Caller, key *fsm.Key) (uint64, error) {
	var highest uint64
	for _, v := range k.queryLostVersions(ctx, view, key.Name) {
		highest = max(highest, v.Number)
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
