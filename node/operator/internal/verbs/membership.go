package verbs

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/transport"
)

// This file adds members to a cluster and removes them. A node's responses may be false, so the caller relies on
// pinned data: the members (v.Trust) and the operator set that it has verified and stored locally.

// CreateJoinToken registers a token with which one node can join, and returns its secret text. The cluster receives
// only the token's fingerprint. via optionally names the member that the new node contacts.
func (v *Verbs) CreateJoinToken(ctx context.Context, q api.TokenCreateRequest, via string) (string, api.Token, error) {
	set, err := v.PinnedOperators(ctx)
	if err != nil {
		return "", api.Token{}, err
	}
	m, peer, err := v.chooseSponsor(ctx, via)
	if err != nil {
		return "", api.Token{}, err
	}
	fingerprint, err := client.ParseFingerprint(m.Fingerprint)
	if err != nil {
		return "", api.Token{}, err
	}
	// The token tells the new node which member to contact, and which operator set to trust. Govern is that set's
	// sequence number.
	token := &api.JoinToken{
		Cluster: set.Cluster, Address: peer, Fingerprint: fingerprint, Govern: set.Number, Operators: set.Digest(),
	}
	rand.Read(token.Secret[:])
	defer clear(token.Secret[:])
	registered, err := transport.JoinTokenFingerprint(token.Secret[:])
	if err != nil {
		return "", api.Token{}, err
	}
	text, err := token.Text()
	if err != nil {
		return "", api.Token{}, err
	}
	q.Fingerprint = registered.String()
	q.ExpiresSeconds = cmp.Or(q.ExpiresSeconds, int64(time.Hour/time.Second))
	created, err := SendGuarded(v.WithTrace(ctx), v, v.Client.TokenCreate, q)
	if err != nil {
		return "", api.Token{}, err
	}
	created.Fingerprint = q.Fingerprint
	return text, created, nil
}

// chooseSponsor returns the member that a new node contacts in order to join, and that member's peer address, which may
// differ from its API address.
//
// If via is set, it names the member. If it is empty, chooseSponsor prefers the first pinned member that the cluster
// lists as reachable and with the expected node key.
func (v *Verbs) chooseSponsor(ctx context.Context, via string) (api.Endpoint, string, error) {
	candidates := v.Trust.Members()
	if via != "" {
		m, err := v.Trust.ResolveMember(ctx, via)
		if err != nil {
			return m, "", err
		}
		candidates = []api.Endpoint{m}
	}
	list, err := v.Client.MemberList(v.WithTrace(ctx))
	if err != nil {
		return api.Endpoint{}, "", err
	}
	member := func(m api.Endpoint) *api.Member {
		if i := slices.IndexFunc(list.Members, func(member api.Member) bool { return member.ID == m.ID }); i >= 0 {
			return &list.Members[i]
		}
		return nil
	}
	// A member may have rotated its node key since it was pinned. FollowKeys adopts the fingerprint that the list
	// claims only if a chain of signed rotations leads to it from the pinned key.
	claimed := make([]api.Endpoint, len(list.Members))
	for i, row := range list.Members {
		claimed[i] = api.Endpoint{ID: row.ID, Fingerprint: row.Fingerprint}
	}
	candidates = v.Client.FollowKeys(ctx, candidates, claimed)
	for _, m := range candidates {
		if row := member(m); row != nil && row.Reachable && row.Fingerprint == m.Fingerprint {
			return m, row.Address, nil
		}
	}
	m := candidates[0] // no candidate qualifies, so fall back to the first
	if row := member(m); row != nil {
		return m, row.Address, nil
	}
	return m, "", cause.MemberNotListed.New(
		"node %s is in your cluster file, but the cluster does not list it as a member", m.Name)
}

// RemoveMember permanently removes a member, and unpins only that member. params.Node is an ID or a whole name.
// A prefix of a name is rejected, so that repeating the removal of node-1 cannot remove node-10.
func (v *Verbs) RemoveMember(ctx context.Context, params api.MemberRemoveRequest) (api.Ack, error) {
	m, err := v.FindMember(params.Node)
	if err != nil || m.ID != params.Node { // anything but the full ID of a pinned member is resolved again, strictly
		m, err = v.Trust.ResolveMemberExact(ctx, params.Node)
	}
	if err != nil {
		return api.Ack{}, err
	}
	params.Node = m.ID
	v.warnOfLoweredProtections(ctx, (*safety.Projection).Remove, m.ID)
	ack, err := SendGuarded(v.WithTrace(ctx), v, v.Client.MemberRemove, params)
	if err != nil {
		return ack, err
	}
	v.Trust.Unpin(ctx, m)
	for _, text := range describe.RemovedMemberDevices(v.WithTrace(ctx), v.Client, m) {
		v.Infof("%s", text)
	}
	for _, text := range describe.RestrictedKeyWarnings(ctx, v.Client, m.Name, m.Fingerprint) {
		v.Warnf("%s", text)
	}
	return ack, nil
}

// RemoveStolen removes the stolen member m and records its device as lost, skipping whatever is already done. It sends
// its requests to the other members, since the thief may control m.
//
// Embedded nodes may use the Raft log of their host programs, which the status then describes in HostLog. Removing the
// member does not remove its server from that Raft group, so the stolen server may even remain the leader.
func (v *Verbs) RemoveStolen(ctx context.Context, m api.Endpoint, reason string) error {
	status, other, err := v.StatusFromOtherMember(ctx, m)
	if err != nil {
		return err
	}
	ctx = client.WithMember(ctx, other)
	if wire.IsMember(status, m.ID) {
		if err := v.removeStolenMember(ctx, status, m); err != nil {
			return err
		}
	}
	v.Trust.Unpin(ctx, m)
	if status.HostLog != nil { // if m was the leader, nothing can be committed until its host gives up leadership
		if _, other, err = v.StatusFromOtherMember(ctx, m); err != nil {
			return fmt.Errorf("the device of %s could not be recorded as lost: %w", m.Name, err)
		}
		ctx = client.WithMember(ctx, other) // the member used so far may not know the new leader yet
	}

	lost := api.RetireRequest{Lost: true, Reason: cmp.Or(reason, "machine stolen")}
	device := wire.MemberDevice(status, m.ID) // as it was before the removal

	// The removal has added m's device to the former devices, those that left the cluster with the DKEK in them.
	// Fetch that list again.
	status.DKEK, err = v.Client.DKEKStatus(v.WithTrace(ctx))
	if err != nil {
		return err
	}
	d := wire.LastFormerDevice(status, m.ID)
	if d.Index == 0 && device.KCV != "" && status.CommandVersion < fsm.MinLiveVersion {
		// m has held the cluster at a command version in which a removal records no device. The node commits this
		// request once the leader has raised the version.
		lost.Serial, lost.KCV = device.Serial, status.DKEK.KCV
		return v.recordUnlistedLoss(ctx, device.Kind, lost)
	}
	if d.Open == 0 { // m has no former device, or an operator has already recorded what became of it
		return nil
	}
	lost.Serial, lost.Index = d.Serial, d.Index
	if _, err := v.Client.DeviceRetire(v.WithTrace(ctx), lost); err != nil {
		return err
	}
	v.Infof("recorded the device %s %s as lost", d.Kind, d.Serial)
	return nil
}

// recordUnlistedLoss records the loss of a removed member's device that the cluster does not list. A second call of
// [Verbs.RemoveStolen] would not find the serial number, so the error's hint contains it.
func (v *Verbs) recordUnlistedLoss(ctx context.Context, kind string, lost api.RetireRequest) error {
	if _, err := v.Client.DeviceRetire(v.WithTrace(ctx), lost); err != nil {
		return cause.LossUnrecorded.Wrap(
			fmt.Errorf("the member was removed, but its device is not recorded as lost: %w", err),
			words.ShellQuote(lost.Serial), words.ShellQuote(lost.KCV), words.ShellQuote(lost.Reason))
	}
	v.Infof("recorded the device %s %s as lost", kind, lost.Serial)
	return nil
}

// removeStolenMember removes m, even if its device has the last copy of a key, and warns of the risks that remain.
func (v *Verbs) removeStolenMember(ctx context.Context, status api.Status, m api.Endpoint) error {
	_, err := v.Client.MemberRemove(v.WithTrace(ctx), api.MemberRemoveRequest{Node: m.ID})
	if causes.FromError(err) == api.CauseLastCopy { // the removal protects the cluster, so warn and force it
		after := safety.NewProjection(status)
		after.Remove(m.ID)
		const warning = "%s may have %s; it is being removed anyway, because it was stolen"
		keys, copies := after.DescribeLostKeys(), after.DescribeLastCopies()
		if keys != "" {
			v.Warnf(warning, m.Name, "the last working device for "+keys)
		}
		if copies != "" || keys == "" {
			v.Warnf(warning, m.Name, cmp.Or(copies, "the last copy of a key"))
		}
		_, err = v.Client.MemberRemove(v.WithTrace(ctx), api.MemberRemoveRequest{Node: m.ID, AcceptLastCopy: true})
	}
	if refusal, ok := errors.AsType[*api.Error](err); ok && refusal.Code == api.CodeWrongState {
		if refusal.Hint != "" { // the hint below is more urgent, and would hide this one
			err = fmt.Errorf("%w: %s", err, refusal.Hint)
		}
		return hints.Wrap(m.Name+" is still a member: block it in the firewall, "+
			"resolve the error above, and run the same command again (docs/repair/stolen.md)", err)
	}
	if err != nil {
		return err
	}
	v.Infof("removed %s: the other members no longer accept its key", m.Name)
	if status.HostLog != nil { // only a warning, so that the rekey that follows does not wait for the administrator
		v.Warnf("the host program's administrator must shut the stolen server %s out of that program's Raft group; "+
			"until then, the server still receives the log and can be the leader", m.Name)
	}
	for _, text := range describe.RestrictedKeyWarnings(ctx, v.Client, m.Name, m.Fingerprint) {
		v.Warnf("%s", text)
	}
	return nil
}

// electionTimeout is how long StatusFromOtherMember retries members that have no quorum. The excluded member may have
// been their leader, in which case they need time to elect another.
const electionTimeout = 10 * time.Second

// StatusFromOtherMember finds a member other than excluded that has a quorum, and returns its status and its endpoint.
// If there is none, the error's cause and remedy are derived from the last response.
func (v *Verbs) StatusFromOtherMember(ctx context.Context, excluded api.Endpoint) (api.Status, api.Endpoint, error) {
	const noMajority = "the cluster has no quorum"
	restore := hints.For(cause.MajorityLost)
	remedy := "no other member responds: bring the others back online. " +
		"If their logs or machines are lost, " + restore
	problem := noMajority
	for began := time.Now(); ; {
		anyResponded := false
		for _, m := range v.Trust.Members() {
			if m.ID == excluded.ID {
				continue
			}
			switch status, err := v.Client.ClusterStatus(client.WithMember(v.WithTrace(ctx), m)); {
			case err == nil && status.Quorum && status.StateAgeSeconds == 0: // m is in contact with a quorum right now
				return status, m, nil
			case err == nil && status.HostLog != nil && slices.Contains(status.Topics, api.TopicLeader):
				// The status warns that the server which leads the host program's Raft log has no embedded node
				// (custodian) that responds. That blocks all changes, even if a majority is running.
				anyResponded = true
				problem = api.OneLine(status.HostLog.Leader) +
					" leads the host program's Raft group but has no working node"
				remedy = "have the host program's administrator transfer leadership to another member, " +
					"then run the same command again"
			case err == nil:
				anyResponded, problem = true, noMajority
				remedy = "bring the other members back online; if they are lost, " + restore
			case ctx.Err() != nil || (errors.As(err, new(*api.Error)) && !retry.IsTransient(err)):
				return status, m, err // cancelled, or refused permanently
			}
		}
		if !anyResponded || time.Since(began) > electionTimeout {
			break
		}
		if err := retry.Sleep(ctx, time.Second); err != nil {
			return api.Status{}, api.Endpoint{}, err
		}
	}
	return api.Status{}, api.Endpoint{}, hints.Wrap(remedy+"; "+hints.For(cause.FaultUnlocated), &api.Error{
		Code: api.CodeNoQuorum, Message: problem + ", so nothing was changed",
	})
}
