package operator

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/transport"
)

// CreateJoinToken registers a token with which one node can join, and returns its secret text. The token names the
// pinned operators, and the pinned member via, or one that answers if via is empty. The cluster gets only a
// fingerprint, which replaces that of q. For dual control, see [SendGuarded].
func (op *Operator) CreateJoinToken(
	ctx context.Context, q api.TokenCreateRequest, via string,
) (string, api.Token, error) {
	set, err := op.pinnedOperators(ctx)
	if err != nil {
		return "", api.Token{}, err
	}
	m, peer, err := op.sponsor(ctx, via)
	if err != nil {
		return "", api.Token{}, err
	}
	fingerprint, err := client.ParseFingerprint(m.Fingerprint)
	if err != nil {
		return "", api.Token{}, err
	}
	token := &api.JoinToken{
		Cluster: set.Cluster, Address: peer, Fingerprint: fingerprint, Govern: set.Number, Operators: set.Digest(),
	}
	rand.Read(token.Secret[:])
	defer clear(token.Secret[:])
	registered, err := transport.TokenFingerprint(token.Secret[:])
	if err != nil {
		return "", api.Token{}, err
	}
	text, err := token.Text()
	if err != nil {
		return "", api.Token{}, err
	}
	q.Fingerprint, q.ExpiresSeconds = registered.String(), cmp.Or(q.ExpiresSeconds, 3600)
	made, err := SendGuarded(op.traced(ctx), op, op.client.TokenCreate, q)
	if err != nil {
		return "", api.Token{}, err
	}
	made.Fingerprint = q.Fingerprint
	return text, made, nil
}

// sponsor returns the member that the new node asks to join, and the address at which that
// member listens to other nodes. That address may differ from its API's. Without via it is
// the first member in the cluster file that the answering node reaches, and whose key is the
// one in the file, or follows from it.
func (op *Operator) sponsor(ctx context.Context, via string) (api.Endpoint, string, error) {
	candidates := op.trust.Members()
	if via != "" {
		m, err := op.trust.Member(ctx, via)
		if err != nil {
			return m, "", err
		}
		candidates = []api.Endpoint{m}
	}
	list, err := op.client.MemberList(op.traced(ctx))
	if err != nil {
		return api.Endpoint{}, "", err
	}
	member := func(m api.Endpoint) *api.Member {
		if i := slices.IndexFunc(list.Members, func(member api.Member) bool { return member.ID == m.ID }); i >= 0 {
			return &list.Members[i]
		}
		return nil
	}
	claimed := make([]api.Endpoint, len(list.Members))
	for i, row := range list.Members {
		claimed[i] = api.Endpoint{ID: row.ID, Fingerprint: row.Fingerprint}
	}
	candidates = op.client.FollowKeys(ctx, candidates, claimed)
	for _, m := range candidates {
		if row := member(m); row != nil && row.Reachable && row.Fingerprint == m.Fingerprint {
			return m, row.Address, nil
		}
	}
	m := candidates[0] // none fits: ask the first
	if row := member(m); row != nil {
		return m, row.Address, nil
	}
	return m, "", fmt.Errorf("member %s is not in the list of members", m.Name)
}

// RemoveMember removes a member for ever, and drops its pin and no other. It takes no prefix of a name. The other
// operators then need [Operator.RefreshMembers]. For dual control, see [SendGuarded].
func (op *Operator) RemoveMember(ctx context.Context, q api.MemberRemoveRequest) (api.Ack, error) {
	m, err := op.member(q.Node)
	if err != nil || m.ID != q.Node { // a pinned ID needs no refresh
		m, err = op.trust.ExactMember(ctx, q.Node)
	}
	if err != nil {
		return api.Ack{}, err
	}
	q.Node = m.ID
	op.warnOfLowered(ctx, (*safety.Projection).Remove, m.ID)
	ack, err := SendGuarded(op.traced(ctx), op, op.client.MemberRemove, q)
	if err != nil {
		return ack, err
	}
	op.trust.Unpin(ctx, m)
	for _, text := range describe.DevicesOfRemoved(op.traced(ctx), op.client, m) {
		op.say("%s", text)
	}
	for _, text := range describe.KeysNaming(ctx, op.client, m.Name, m.Fingerprint) {
		op.warn("%s", text)
	}
	return ack, nil
}
