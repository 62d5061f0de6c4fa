package ceremony

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/share"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// This file implements the escrow, a ceremony that deals shares of the DKEK to people. Each person
// receives a file that is encrypted to their own public key. After the approval:
//
//  1. The dealers, a threshold of the current holders, each derive a partial from their share. The XOR
//     of the partials is the DKEK. Each dealer splits its partial into one sub-share for each person,
//     and records its dealing (the public commitments to those sub-shares) in the replicated state.
//  2. A user requests a person's file from its writer, the node that the ceremony assigns to that
//     person. In [Manager.BuildEscrowFile], the writer fetches the person's encrypted sub-share from
//     every dealer. It cannot decrypt them.
//  3. Once the file is saved, [Manager.RecordFileWritten] commits its hash.
//  4. When all files are recorded, the leader closes the ceremony.

// MethodEscrow is the call that requests a person's encrypted sub-share from a dealer.
const MethodEscrow = "share.escrow"

// OpenEscrow opens an escrow after which any options.Threshold of the people can reconstruct the
// DKEK. If a person's Writer is zero, this node becomes that person's writer, provided that it is a holder
// of the current sharing. Otherwise the first dealer does.
func (m *Manager) OpenEscrow(ctx context.Context, people []fsm.EscrowPerson, options Options) (*Info, error) {
	if len(people) > dkek.MaxHolders {
		return nil, local.BadRequest("too many people for an escrow (%d): at most %d are allowed",
			len(people), dkek.MaxHolders)
	}
	for _, person := range people {
		// Who converts to a dkek.Person. CheckRecipient validates the person's public key.
		if err := escrow.CheckRecipient(person.Who()); err != nil {
			return nil, &fsm.Error{Code: fsm.BadRequest, Message: text.Truncate(err.Error(), fsm.MaxErrorMessageLen)}
		}
	}

	if len(people) == 2 && options.Threshold == 1 {
		if err := m.node.RequireCommandVersion(ctx, fsm.EitherEscrowSince, "an escrow for 1 of 2 people"); err != nil {
			return nil, err
		}
	}

	fill := func(ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest) error {
		return m.planEscrow(ctx, view, req, people, options.Threshold)
	}
	return m.Open(ctx, fsm.CeremonyEscrow, options, fill)
}

// planEscrow selects the dealers and the default writers of an escrow, and stores them in req.Escrow. It
// sets req.Source to the current sharing, from whose shares the dealers deal. It does not modify people.
func (m *Manager) planEscrow(
	ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest, people []fsm.EscrowPerson, threshold int,
) error {
	source, ok := view.ProvenSharing()
	if !ok {
		return local.NoDKEKError(view)
	}
	req.Source = source.Ref()
	dealers, err := selectDealers(view, req, source, m.queryAvailableHolders(ctx, source))
	if err != nil {
		return err
	}
	// An escrow does not replace the source sharing, so its dealing plan reuses that epoch and attempt.
	plan := dkek.Plan{
		Cluster:   req.Cluster,
		Epoch:     source.Plan.Epoch,
		Attempt:   source.Plan.Attempt,
		Threshold: threshold,
		Origin:    source.Plan.Origin,
		Dealers:   dealers,
		Previous:  source.Hash,
		KCV:       source.KCV,
	}
	if threshold == 1 {
		plan.Origin = dkek.Single // describes only the escrow: the nodes' sharing retains its origin
	}

	defaultWriter := m.node.ID()
	if source.Plan.HolderIndex(defaultWriter) < 0 {
		defaultWriter = dealers[0].Node
	}
	people = slices.Clone(people)
	for i := range people {
		if people[i].Writer == (dkek.NodeID{}) {
			people[i].Writer = defaultWriter
		}
	}

	// A dealing plan lists its holders by node ID, in sorted order. Here the holders are people, who have
	// no node ID, so a stand-in ID is derived for each person in this ceremony.
	asHolder := func(person fsm.EscrowPerson) dkek.Holder { return person.Who().Holder(req.Ceremony) }
	slices.SortFunc(people, func(a, b fsm.EscrowPerson) int {
		idA, idB := asHolder(a).Node, asHolder(b).Node
		return bytes.Compare(idA[:], idB[:])
	})
	for _, person := range people {
		plan.Holders = append(plan.Holders, asHolder(person))
	}
	req.Escrow = &fsm.Escrow{Plan: plan, People: people}

	// Whose returns the people as a list of dkek.Person.
	if err := plan.ValidateEscrowPeople(req.Ceremony, req.Escrow.Whose()); err != nil {
		return &fsm.Error{Code: fsm.BadRequest, Message: text.Truncate(err.Error(), fsm.MaxErrorMessageLen)}
	}
	return nil
}

// stepEscrow is the [stepFunc] of an approved escrow: each node calls it repeatedly while the ceremony is
// open. It deals if this node is a dealer, and then only reports progress until all files are recorded.
// The leader then closes the ceremony.
func (r *runner) stepEscrow(ctx context.Context, view *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest) error {
	self := r.node.ID()
	var pending []string     // the people whose files are not recorded yet
	var pendingHere []string // those of them for whom this node is the writer
	for _, person := range req.Escrow.People {
		if row.FileFor(person.Name) != (dkek.Hash{}) {
			continue // the hash of this person's file is recorded
		}
		pending = append(pending, person.Name)
		if person.Writer == self {
			pendingHere = append(pendingHere, person.Name)
		}
	}

	if req.Escrow.Plan.DealerIndex(self) >= 0 && len(pending) > 0 {
		if err := r.dealToPeople(ctx, view, row); err != nil {
			return err
		}
	}

	sharing := row.Escrowed(req) // the people's sharing; nil unless all dealings are recorded and valid
	switch {
	case sharing == nil:
		r.setActivity("waiting for the nodes that generate the shares")
	case len(pendingHere) > 0:
		r.setActivity("waiting for the escrow files of " + strings.Join(pendingHere, ", ") +
			" to be saved: " + hints.For(cause.EscrowFilesUnsaved))
	case len(pending) > 0:
		r.setActivity("waiting for the other nodes' files")
	case r.node.IsLeader():
		return r.closeCeremony(ctx, fsm.OutcomeSuccess, fmt.Sprintf(
			phrase.EscrowSharingPrefix+"%v, any %d of %d people",
			sharing.Hash(), sharing.Plan.Threshold, len(sharing.Plan.Holders)))
	}
	return nil
}

// dealToPeople generates this node's sub-shares for the people if necessary, and commits its dealing.
// It does nothing if that is already done. The sub-shares must stay in memory until all files are
// written, so it returns [ErrLost] if a dealing is recorded but the matching sub-shares are gone.
func (r *runner) dealToPeople(ctx context.Context, view *fsm.View, row *fsm.Ceremony) error {
	dealing, isRecorded := row.DealtBy(r.node.ID())
	subShares := r.manager.subSharesFor(r.id)
	if isRecorded {
		if subShares == nil || !sameDealing(dealing, subShares.Dealing()) {
			return ErrLost
		}
		return nil
	}

	verified, err := r.manager.pinnedOperators.VerifyCurrentApproval(view, r.id)
	if err != nil {
		return err
	}
	if subShares == nil {
		// The replicated state checks only the syntax of the people's public keys. Validate them fully
		// before dealing, and abort the ceremony if one is unusable.
		for _, person := range verified.Request.Escrow.People {
			if err := escrow.CheckRecipient(person.Who()); err != nil {
				return &approval.AbortError{Detail: err.Error()}
			}
		}
		r.setActivity("dealing")
		if err := r.generateSubShares(verified); err != nil {
			return err
		}
	}
	return r.commitDealing(ctx, verified)
}

// An EscrowRequest is the body of a [MethodEscrow] call, which a writer makes to a dealer.
type EscrowRequest struct {
	Ceremony     fsm.CeremonyID `cbor:"1,keyasint"`
	AppliedIndex uint64         `cbor:"2,keyasint"` // the writer's log index, which a lagging dealer waits for
	Person       string         `cbor:"3,keyasint"` // the name of the person whose sub-share is requested
}

// HandleEscrow handles a [MethodEscrow] call from a writer. It returns the sub-share that this node
// dealt to the person, encrypted to the person's key and signed by this node. As in
// [Manager.releaseToNode], the request is authorised and the release recorded before anything is
// encrypted.
func (m *Manager) HandleEscrow(ctx context.Context, from *fsm.Member, req EscrowRequest) (ShareResponse, error) {
	m.waitAppliedBestEffort(ctx, req.AppliedIndex)
	verified, sharing, person, err := m.AuthoriseEscrowFile(m.node.View(), from.ID, req.Ceremony, req.Person)
	if err != nil {
		return ShareResponse{}, m.logRefusal(from, req.Ceremony, err)
	}
	subShares, err := m.committedEscrowSubShares(verified, sharing)
	if err != nil {
		return ShareResponse{}, m.logRefusal(from, req.Ceremony, err)
	}

	release := share.Release{
		Ceremony:  req.Ceremony,
		Open:      verified.RequestHash,
		Recipient: from.Holder(),
		Purpose:   fsm.ReleaseEscrow,
		Epoch:     verified.Request.Source.Epoch,
		Attempt:   verified.Request.Source.Attempt,
		Time:      m.node.Now().UnixMilli(),
	}
	if err := m.commitAndJournalRelease(ctx, verified, release); err != nil {
		return ShareResponse{}, err
	}

	ciphertext, err := escrow.Seal(person.Who(), req.Ceremony, subShares)
	if err != nil {
		return ShareResponse{}, err
	}
	// The signature covers a transcript that identifies this release, so the response cannot be replayed.
	transcript, err := verified.EscrowTranscript(m.node.ID(), from.ID, sharing, person)
	if err != nil {
		return ShareResponse{}, err
	}
	signature, err := fsm.SignMessage(
		m.node.CurrentKey().Signer, fsm.DomainRelease, ReleaseMessage(transcript, ciphertext))
	m.node.Logger().Info("ceremony: share released for a person's escrow file",
		"ceremony", req.Ceremony, "to", from.Name, "person", person.Name)
	return ShareResponse{Sealed: ciphertext, Signature: signature}, err
}

// AuthoriseEscrowFile checks that the node writer may now build the file of the named person. It
// returns the verified ceremony, the sharing that the escrow has dealt, and the person.
//
// Both the writer and each dealer perform this check. It verifies the approvals against this node's
// pinned operators, and checks the expiry against this node's clock as well as the log time.
func (m *Manager) AuthoriseEscrowFile(
	view *fsm.View, writer dkek.NodeID, id fsm.CeremonyID, name string,
) (*approval.VerifiedCeremony, *dkek.Sharing, fsm.EscrowPerson, error) {
	refuse := func(
		code fsm.Code, format string, args ...any,
	) (*approval.VerifiedCeremony, *dkek.Sharing, fsm.EscrowPerson, error) {
		return nil, nil, fsm.EscrowPerson{}, &fsm.Error{Code: code, Message: fmt.Sprintf(format, args...)}
	}

	row, ok := view.Ceremony(id)
	switch {
	case !ok:
		return refuse(fsm.NotFound, "ceremony %v was not found", id)
	case row.Outcome != fsm.OutcomeOpen:
		return refuse(fsm.WrongState, "ceremony %v is closed: %s; to write more escrow files, open a new escrow",
			id, row.Outcome)
	case row.Approved == 0:
		return refuse(fsm.WrongState, "escrow %v is still waiting for approvals: "+
			"try again after the operators approve it", id)
	}

	verified, err := m.pinnedOperators.VerifyCurrentApproval(view, id)
	if err != nil {
		return nil, nil, fsm.EscrowPerson{}, err
	}
	if verified.Request.Kind != fsm.CeremonyEscrow {
		return refuse(fsm.NotAllowed, "ceremony %v is a %s, not an escrow", id, verified.Request.Kind)
	}
	person, ok := verified.Request.Escrow.Person(name)
	if !ok || person.Writer != writer {
		message := fmt.Sprintf("the approved escrow includes no file for %.80q at node %s",
			name, m.memberNameOrID(view, writer))
		return nil, nil, fsm.EscrowPerson{},
			cause.WriterIsOtherNode.Wrap(&fsm.Error{Code: fsm.NotAllowed, Message: message}, id)
	}
	if max(view.Time(), m.node.Now().UnixMilli()) > verified.Request.Expires {
		return nil, nil, person, m.node.ExpiredError(view, "ceremony "+id.String(), verified.Request.Expires)
	}

	if fileHash := verified.Row.FileFor(name); fileHash != (dkek.Hash{}) {
		return refuse(fsm.Exists, "the escrow file of %s was already written (SHA-256 %v): keep it, "+
			"because this escrow cannot write it again", name, fileHash)
	}
	sharing := verified.Row.Escrowed(verified.Request)
	if sharing == nil {
		return refuse(fsm.WrongState, "the shares of escrow %v are still being generated: try again in a moment", id)
	}
	return verified, sharing, person, nil
}

// committedEscrowSubShares returns the sub-shares that this node dealt in an escrow. It returns an
// error if this node is not a dealer, and [ErrLost] if the sub-shares that match its dealing in
// sharing are not in memory.
func (m *Manager) committedEscrowSubShares(
	verified *approval.VerifiedCeremony, sharing *dkek.Sharing,
) (*dkek.SubShares, error) {
	i := sharing.Plan.DealerIndex(m.node.ID())
	if i < 0 {
		return nil, &fsm.Error{Code: fsm.NotAllowed,
			Message: "malformed request: this node does not distribute shares in this escrow"}
	}
	subShares := m.subSharesFor(verified.Request.Ceremony)
	if subShares == nil || !sameDealing(sharing.Dealings[i], subShares.Dealing()) {
		return nil, ErrLost
	}
	return subShares, nil
}

// BuildEscrowFile returns the contents of the named person's escrow file. The node's audit sinks, if
// any, record that caller has fetched it. This node must be the person's writer. Until a file is recorded
// with [Manager.RecordFileWritten], each call returns a different encryption of the same share.
func (m *Manager) BuildEscrowFile(
	ctx context.Context, caller local.Caller, id fsm.CeremonyID, name string,
) ([]byte, error) {
	// A fenced node, one that a recovery has declared lost, must not hand out shares. A fenced dealer is
	// stopped anyway, because it cannot propose the record of its release. A writer that is not a dealer
	// proposes nothing in this call, and so needs an explicit check.
	if err := m.node.FencedErr(); err != nil {
		return nil, err
	}
	view, err := m.node.LatestView(ctx)
	if err != nil {
		return nil, err
	}
	verified, sharing, person, err := m.AuthoriseEscrowFile(view, m.node.ID(), id, name)
	if err != nil {
		return nil, err
	}
	cluster, ok := view.Cluster()
	if !ok {
		return nil, local.ErrNoCluster
	}

	file := &escrow.File{
		ClusterName: cluster.Name,
		Ceremony:    id,
		Time:        verified.Row.Time,
		People:      verified.Request.Escrow.Whose(),
		PersonName:  name,
		Sharing:     sharing,
	}
	for _, dealer := range sharing.Plan.Dealers {
		ciphertext, err := m.requestEscrowSubShare(ctx, view, verified, sharing, person, dealer)
		if err != nil {
			return nil, fmt.Errorf(
				"node: escrow: cannot fetch node %s's part of the share for %s: %w",
				m.memberNameOrID(view, dealer.Node), name, err)
		}
		file.Ciphertexts = append(file.Ciphertexts, ciphertext)
		if err := m.node.Failpoint(ctx, "part fetched"); err != nil {
			return nil, err
		}
	}

	content, err := file.Encode()
	if err != nil {
		return nil, err
	}
	return m.auditFileFetch(ctx, caller, "escrow.fetch", name, id, content)
}

// requestEscrowSubShare obtains a person's encrypted sub-share from one dealer, which may be this
// node.
func (m *Manager) requestEscrowSubShare(
	ctx context.Context, view *fsm.View, verified *approval.VerifiedCeremony,
	sharing *dkek.Sharing, person fsm.EscrowPerson, dealer dkek.Holder,
) ([]byte, error) {
	req := EscrowRequest{Ceremony: verified.Request.Ceremony, AppliedIndex: view.Index(), Person: person.Name}
	if dealer.Node == m.node.ID() {
		// The sub-share leaves this node in the file, so its release must be recorded like any other.
		self, ok := view.Member(m.node.ID())
		if !ok {
			return nil, errors.New("node: this node is not a cluster member, so it cannot write escrow files")
		}
		resp, err := m.HandleEscrow(ctx, self, req)
		return resp.Sealed, err
	}

	transcript, err := verified.EscrowTranscript(dealer.Node, m.node.ID(), sharing, person)
	if err != nil {
		return nil, err
	}
	return m.requestAndVerifyShare(ctx, view, MethodEscrow, req, dealer, transcript)
}
