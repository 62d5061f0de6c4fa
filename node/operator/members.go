package operator

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// AcceptMembers records that the caller has verified the members with these fingerprints. New members enter the
// cluster file on the basis of a node's report, so obtain each fingerprint from the member's own machine.
func (op *Operator) AcceptMembers(ctx context.Context, fingerprints ...string) error {
	if op.session.Trust.File == nil {
		return session.Invalidf("accepting members requires a cluster file")
	}
	for _, fingerprint := range fingerprints {
		if slices.Contains(op.session.Trust.File.Fingerprints(), fingerprint) {
			continue
		}
		// The member may have joined since the cluster file was last updated.
		if err := op.session.Trust.Refresh(ctx); err != nil {
			return err
		}
		if !slices.Contains(op.session.Trust.File.Fingerprints(), fingerprint) {
			return fmt.Errorf("no member has the fingerprint %.64q: "+
				"check it, and refresh the cluster file if the member is new", fingerprint)
		}
	}
	return op.session.Trust.AcceptMembers(op.session.UnacceptedMembersByKey(fingerprints))
}

// RefreshMembers updates the pinned members, and returns those that it has dropped. Unlike all other methods, it
// trusts the responding nodes, even a single one, to report which members were removed. Call it only after a removal
// that you know of, and check the result: a node that can hide members can have all shares dealt to itself.
func (op *Operator) RefreshMembers(ctx context.Context) (dropped []api.Endpoint, err error) {
	before := op.session.Trust.Members()
	// TrustRemovals applies to this call only. It also makes Refresh clear ClientUpdatesFile, the setting that
	// leaves updates of the cluster file to the client, so that setting is restored too.
	clientUpdatesFile := op.session.Trust.ClientUpdatesFile
	op.session.Trust.TrustRemovals = true
	defer func() { op.session.Trust.TrustRemovals, op.session.Trust.ClientUpdatesFile = false, clientUpdatesFile }()
	err = op.session.Trust.Refresh(ctx)
	return clusterfile.SubtractMembers(before, op.session.Trust.Members()), err
}

// CreateJoinToken registers a token with which one node can join, and returns the token's secret text. The token
// identifies the pinned operators and the pinned member to contact. That member is via or, if via is empty, one that
// responds. The cluster receives only the token's fingerprint, which overrides q.Fingerprint. For dual control, see
// [SendGuarded].
func (op *Operator) CreateJoinToken(
	ctx context.Context, q api.TokenCreateRequest, via string,
) (string, api.Token, error) {
	return op.verbs.CreateJoinToken(ctx, q, via)
}

// RemoveMember permanently removes a member, and unpins only that member. q.Node must be a full name or ID. The other
// operators must then call [Operator.RefreshMembers]. For dual control, see [SendGuarded].
func (op *Operator) RemoveMember(ctx context.Context, q api.MemberRemoveRequest) (api.Ack, error) {
	return op.verbs.RemoveMember(ctx, q)
}
