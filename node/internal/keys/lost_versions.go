package keys

import (
	"context"
	"crypto/sha256"
	"fmt"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A restore or recovery starts a new incarnation of the cluster, whose state may be missing the most
// recently created key versions. Devices may still hold these lost versions as quarantined objects,
// labelled NAME@VERSION, and an operator can adopt them, that is, add them to the state again (see
// adopt.go).
//
// Stored ciphertexts refer to a version by name and number, so the name and number of a lost version
// should not be given to a different key. After a restore or recovery, a node therefore queries the
// members for lost versions of a key before it adds a new version. This is best effort: versions held
// only by members that do not respond are missed.

const (
	// MethodLostVersions is the peer call that lists the lost versions of a key in a member's device.
	MethodLostVersions = "key.lost"

	// lostQueryTimeout is the timeout of MethodLostVersions, before it is scaled for slow networks.
	lostQueryTimeout = 2 * time.Second

	// lostSkipTTL is how long a member is skipped after it has timed out, or has reported that it has no
	// lost versions at all. Querying it every time would delay each new version. A member that reported
	// none is not skipped for good, because its report may have been incomplete: a device does not list
	// an object while that object is being adopted.
	lostSkipTTL = 5 * time.Second

	// firstIncarnation is the incarnation of a cluster that has never been restored or recovered.
	firstIncarnation = 1
)

// lostVersionsRequest is the request of [MethodLostVersions].
type lostVersionsRequest struct {
	Name        string `cbor:"1,keyasint"` // name of the key
	Incarnation uint64 `cbor:"2,keyasint"` // incarnation of the requester's state
	Index       uint64 `cbor:"3,keyasint"` // log index of the requester's state
}

// lostVersionsResponse is the response of [MethodLostVersions].
type lostVersionsResponse struct {
	Versions []lostVersion `cbor:"1,keyasint,omitempty"`

	// NoneForAnyKey is set if the device has no lost versions at all, of this or any other key.
	NoneForAnyKey bool `cbor:"2,keyasint,omitempty"`
}

// A lostVersion describes a lost version in one member's device.
type lostVersion struct {
	Number     uint64 `cbor:"1,keyasint"`           // version number, from the object's label
	Public     []byte `cbor:"2,keyasint,omitempty"` // DER public key; empty for a symmetric key
	memberName string // the member that reported it; set by the requester
}

// A lostSkipCache records which members need not be queried for lost versions at the moment. The zero
// value is an empty cache. It is safe for concurrent use.
type lostSkipCache struct {
	mu       sync.Mutex
	byMember map[dkek.NodeID]lostSkipEntry
}

// A lostSkipEntry exempts a member from queries until the entry expires or its scope changes.
type lostSkipEntry struct {
	scope     lostSkipScope
	expiresAt time.Time
}

// A lostSkipScope holds the circumstances under which a member was queried. In a new incarnation, or
// with a different device, the member may have other lost versions.
type lostSkipScope struct {
	incarnation uint64
	serial      string // serial number of the member's device, or "" if it has reported none
}

// shouldSkip reports whether the member has an unexpired entry with the given scope.
func (l *lostSkipCache) shouldSkip(id dkek.NodeID, scope lostSkipScope) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	entry := l.byMember[id]
	return entry.scope == scope && time.Now().Before(entry.expiresAt)
}

// add stores the entry for a member, replacing any previous one.
func (l *lostSkipCache) add(id dkek.NodeID, entry lostSkipEntry) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byMember == nil {
		l.byMember = map[dkek.NodeID]lostSkipEntry{}
	}
	l.byMember[id] = entry
}

// handleLostVersions serves [MethodLostVersions] from this node's device.
func (k *Keys) handleLostVersions(
	ctx context.Context, _ *fsm.Member, request lostVersionsRequest,
) (lostVersionsResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, k.node.ScaleTimeout(lostQueryTimeout))
	defer cancel()

	// Whether a version is lost depends on the state, so catch up with the requester first.
	if err := k.node.WaitApplied(ctx, request.Index); err != nil {
		return lostVersionsResponse{}, err
	}
	view := k.node.View()
	if cluster, ok := view.Cluster(); !ok || cluster.Incarnation != request.Incarnation {
		return lostVersionsResponse{}, &fsm.Error{
			Code: fsm.Conflict,
			Message: "this node and the calling node disagree on the cluster's latest recovery or restore: " +
				"try again once both have caught up",
		}
	}

	if k.device.CheckUsable() != nil {
		// Just after a start, the device counts as unusable until it has been probed (checked for its
		// state). The probe's error can be ignored: if the device remains unusable, ScanIfNeeded returns
		// the reason.
		_, _ = k.device.Probe(ctx)
	}
	// LostVersions reads a cached list of the device's objects. ScanIfNeeded fills that cache.
	if err := k.device.Slots().ScanIfNeeded(ctx); err != nil {
		return lostVersionsResponse{}, err
	}

	all := k.device.Slots().LostVersions(view)
	response := lostVersionsResponse{NoneForAnyKey: len(all) == 0}
	for _, lost := range all {
		if lost.MatchesKeyName(request.Name) {
			response.Versions = append(response.Versions, lostVersion{Number: lost.N, Public: lost.Public})
		}
	}
	return response, nil
}

// queryLostVersions queries the members, including this node, for lost versions of the named key. A
// version appears once for each device that holds it. Members in k.lostSkips are not queried.
//
// Failed queries are ignored, even if they failed because ctx is done. A caller must therefore check
// ctx.Err before it relies on an empty result.
func (k *Keys) queryLostVersions(ctx context.Context, view *fsm.View, name string) (versions []lostVersion) {
	cluster, ok := view.Cluster()
	if !ok || cluster.Incarnation == firstIncarnation {
		return nil
	}

	request := lostVersionsRequest{Name: name, Incarnation: cluster.Incarnation, Index: view.Index()}
	query := func(queryCtx context.Context, member *fsm.Member) (response lostVersionsResponse) {
		scope := lostSkipScope{incarnation: cluster.Incarnation}
		if member.Device != nil {
			scope.serial = member.Device.Serial
		}
		if k.lostSkips.shouldSkip(member.ID, scope) {
			return response
		}

		var err error
		if member.ID == k.node.ID() {
			response, err = k.handleLostVersions(queryCtx, nil /* calling member */, request)
		} else {
			err = k.node.CallMember(queryCtx, member.ID, MethodLostVersions, request, &response)
		}

		hasNone := err == nil && response.NoneForAnyKey
		timedOut := err != nil && queryCtx.Err() != nil && ctx.Err() == nil // not cancelled by the caller
		if hasNone || timedOut {
			k.lostSkips.add(member.ID, lostSkipEntry{scope: scope, expiresAt: time.Now().Add(lostSkipTTL)})
		}
		return response
	}

	for _, reply := range local.QueryMembers(ctx, k.node, view, lostQueryTimeout, query) {
		for _, lost := range reply.Result.Versions {
			if lost.Number > fsm.MaxKeyVersionNumber {
				continue // no version can have had this number
			}
			lost.memberName = reply.Member.Name
			versions = append(versions, lost)
		}
	}
	return versions
}

// checkLostVersionConflict returns an error if plan, which describes a version that is about to be
// generated or imported, conflicts with a lost version:
//
//   - If the plan creates a new key, it conflicts with any lost version of a key with that name.
//   - If the key exists, the plan conflicts only with a lost version that has the planned number.
//
// There is no conflict if the plan imports the lost version itself, which is recognised by its number and
// public key. Nor is there one if the plan's request has already been committed.
//
// publicHash is the SHA-256 of the planned version's public key. If that key is not known, pass a
// value that is the hash of no public key, such as zero.
func (k *Keys) checkLostVersionConflict(
	ctx context.Context, view *fsm.View, plan *versionPlan, publicHash dkek.Hash,
) error {
	if _, isRetry := view.VersionByRequest(plan.requestID); isRetry {
		return nil
	}

	_, keyExists := view.Key(plan.key.Name)
	var conflict *lostVersion
	for _, lost := range k.queryLostVersions(ctx, view, plan.key.Name) {
		if lost.Number == plan.number && len(lost.Public) > 0 && sha256.Sum256(lost.Public) == publicHash {
			return nil // the lost version itself is being imported
		}
		if !keyExists || lost.Number == plan.number {
			conflict = &lost
		}
	}
	if conflict == nil {
		return ctx.Err() // if ctx is done, the queries may have missed a conflict
	}
	return cause.NameQuarantined.Wrap(&fsm.Error{
		Code: fsm.WrongState,
		Message: fmt.Sprintf("%s@%d is a key from before a restore or recovery, and is quarantined on %s",
			plan.key.Name, conflict.Number, conflict.memberName),
	}, conflict.memberName)
}

// reserveLostNumbers returns the version number that the next rotation of key is expected to get. If
// a lost version has the key's next number or a higher one, it first commits a [fsm.KeyReserve]
// command, which makes rotations skip the numbers of the lost versions.
func (k *Keys) reserveLostNumbers(
	ctx context.Context, view *fsm.View, caller local.Caller, key *fsm.Key,
) (uint64, error) {
	var highest uint64
	for _, lost := range k.queryLostVersions(ctx, view, key.Name) {
		highest = max(highest, lost.Number)
	}
	if next := view.NextVersion(key); highest < next {
		return next, ctx.Err() // if ctx is done, the queries may have missed a lost version
	}

	ctx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	reserve := &fsm.KeyReserve{Name: key.Name, Through: highest}
	_, err := k.node.Propose(ctx, k.node.NewCommand(caller, local.NewRequestID(), reserve))
	return highest + 1, err
}
