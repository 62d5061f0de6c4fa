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
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/share"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// MethodEscrow asks a dealer for what it has dealt to a person, encrypted to that person.
const MethodEscrow = "share.escrow"

// OpenEscrow is Node.OpenEscrow.
func (c *Manager) OpenEscrow(ctx context.Context, people []fsm.EscrowPerson, options Options) (*Info, error) {
	if len(people) > dkek.MaxHolders {
		return nil, local.BadRequest("%d people: %d at most", len(people), dkek.MaxHolders)
	}
	for _, p := range people {
		if err := escrow.CheckRecipient(p.Who()); err != nil {
			return nil, &fsm.Error{Code: fsm.BadRequest, Message: text.Clip(err.Error(), fsm.MaxErrorMessageLen)}
		}
	}
	if err := c.node.AwaitKindSupport(ctx, fsm.KindFileWritten, "an escrow of the DKEK"); err != nil {
		return nil, err
	}
	return c.Open(ctx, fsm.CeremonyEscrow, options, func(ctx context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		source, ok := view.ProvenSharing()
		if !ok {
			return local.NoDKEKError(view)
		}
		o.Source = source.Ref()
		plan := dkek.Plan{
			Cluster: o.Cluster, Epoch: source.Plan.Epoch, Attempt: source.Plan.Attempt, Threshold: options.Threshold,
			Origin: source.Plan.Origin, Previous: source.Hash, KCV: source.KCV,
		}
		var err error
		if plan.Dealers, err = selectDealers(view, o, source, c.queryAvailableHolders(ctx, source)); err != nil {
			return err
		}
		people := slices.Clone(people)
		for i := range people {
			switch {
			case people[i].Writer != dkek.NodeID{}:
			case source.Plan.HolderIndex(c.node.ID()) >= 0:
				people[i].Writer = c.node.ID()
			default:
				people[i].Writer = plan.Dealers[0].Node
			}
		}
		slices.SortFunc(people, func(a, b fsm.EscrowPerson) int {
			x, y := a.Who().Holder(o.Ceremony).Node, b.Who().Holder(o.Ceremony).Node
			return bytes.Compare(x[:], y[:])
		})
		for _, p := range people {
			plan.Holders = append(plan.Holders, p.Who().Holder(o.Ceremony))
		}
		o.Escrow = &fsm.Escrow{Plan: plan, People: people}
		if err := plan.Escrows(o.Ceremony, o.Escrow.Whose()); err != nil {
			return &fsm.Error{Code: fsm.BadRequest, Message: text.Clip(err.Error(), fsm.MaxErrorMessageLen)}
		}
		return nil
	})
}

// stepEscrow deals to the people, and waits for their files. The leader closes when all are
// written.
func (r *runner) stepEscrow(ctx context.Context, view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
	me := r.node.ID()
	var here, missing []string
	for _, p := range open.Escrow.People {
		if row.FileFor(p.Name) != (dkek.Hash{}) {
			continue
		}
		if missing = append(missing, p.Name); p.Writer == me {
			here = append(here, p.Name)
		}
	}
	if open.Escrow.Plan.DealerIndex(me) >= 0 && len(missing) > 0 {
		if err := r.dealToPeople(ctx, view, row); err != nil {
			return err
		}
	}
	sharing := row.Escrowed(open)
	switch {
	case sharing == nil:
		r.setActivity("waiting for the dealers")
	case len(here) > 0:
		r.setActivity("waiting for the files of " + strings.Join(here, ", ") + ": on this node, nodectl dkek escrow FOLDER")
	case len(missing) > 0:
		r.setActivity("waiting for the other nodes' files")
	case r.node.IsLeader():
		return r.closeCeremony(ctx, fsm.OutcomeSuccess,
			fmt.Sprintf("sharing %v, any %d of %d people", sharing.Hash(), sharing.Plan.Threshold, len(sharing.Plan.Holders)))
	}
	return nil
}

// dealToPeople deals this node's partial once and commits the public half. What it dealt
// is in its memory only, until all files are written.
func (r *runner) dealToPeople(ctx context.Context, view *fsm.View, row *fsm.Ceremony) error {
	recorded, ok := row.DealtBy(r.node.ID())
	dealt := r.manager.subSharesFor(r.id)
	switch {
	case ok && (dealt == nil || !sameDealing(recorded, dealt.Dealing())):
		return ErrLost
	case ok:
		return nil
	}
	a, err := r.manager.pinnedOperators.VerifyCurrentApproval(view, r.id)
	if err != nil {
		return err
	}
	if dealt == nil {
		for _, p := range a.Request.Escrow.People {
			if err := escrow.CheckRecipient(p.Who()); err != nil {
				return &approval.AbortError{Detail: err.Error()}
			}
		}
		r.setActivity("dealing")
		if _, err := r.generateSubShares(a); err != nil {
			return err
		}
	}
	return r.commitDealing(ctx, a)
}

// EscrowRequest is what a node that writes a person's file asks a dealer.
type EscrowRequest struct {
	Ceremony     fsm.CeremonyID `cbor:"1,keyasint"`
	AppliedIndex uint64         `cbor:"2,keyasint"` // applied at the asking node: the dealer may lag
	Person       string         `cbor:"3,keyasint"`
}

// HandleEscrow encrypts what this node has dealt to a person, for the node that writes
// the person's file. The order is that of every release: check, commit, record, and only
// then encrypt. The answer is Sealed to the person and to no node.
func (c *Manager) HandleEscrow(ctx context.Context, from *fsm.Member, q EscrowRequest) (ShareResponse, error) {
	c.waitAppliedBestEffort(ctx, q.AppliedIndex)
	a, sharing, person, err := c.AuthoriseEscrowFile(c.node.View(), from.ID, q.Ceremony, q.Person)
	if err != nil {
		return ShareResponse{}, c.logRefusal(from, q.Ceremony, err)
	}
	dealt, err := c.committedEscrowSubShares(a, sharing)
	if err != nil {
		return ShareResponse{}, c.logRefusal(from, q.Ceremony, err)
	}
	note := share.Release{
		Ceremony: q.Ceremony, Open: a.RequestHash, Recipient: from.Holder(), Purpose: fsm.ReleaseEscrow,
		Epoch: a.Request.Source.Epoch, Attempt: a.Request.Source.Attempt, Time: c.node.Now().UnixMilli(),
	}
	if err := c.commitAndJournalRelease(ctx, a, note); err != nil {
		return ShareResponse{}, err
	}
	ciphertext, err := escrow.Seal(person.Who(), q.Ceremony, dealt)
	if err != nil {
		return ShareResponse{}, err
	}
	transcript, err := a.EscrowTranscript(c.node.ID(), from.ID, sharing, person)
	if err != nil {
		return ShareResponse{}, err
	}
	signature, err := fsm.SignMessage(c.node.CurrentKey().Signer, fsm.DomainRelease, ReleaseMessage(transcript, ciphertext))
	c.node.Logger().Info("ceremony: share released for a person", "ceremony", q.Ceremony, "to", from.Name, "person", person.Name)
	return ShareResponse{Sealed: ciphertext, Signature: signature}, err
}

// AuthoriseEscrowFile checks whether a node may write a person's file. The writing node and each dealer
// call it. It relies on the node's own pins and clock, and on the exact bytes that operators
// signed.
func (c *Manager) AuthoriseEscrowFile(view *fsm.View, writer dkek.NodeID, id fsm.CeremonyID, name string) (*approval.VerifiedCeremony, *dkek.Sharing, fsm.EscrowPerson, error) {
	refuse := func(code fsm.Code, format string, args ...any) (*approval.VerifiedCeremony, *dkek.Sharing, fsm.EscrowPerson, error) {
		return nil, nil, fsm.EscrowPerson{}, &fsm.Error{Code: code, Message: fmt.Sprintf(format, args...)}
	}
	row, ok := view.Ceremony(id)
	switch {
	case !ok:
		return refuse(fsm.NotFound, "no ceremony %v", id)
	case row.Outcome != fsm.OutcomeOpen:
		return refuse(fsm.WrongState, "ceremony %v is closed: %s", id, row.Outcome)
	case row.Approved == 0:
		return refuse(fsm.WrongState, "escrow %v waits for approvals", id)
	}
	a, err := c.pinnedOperators.VerifyCurrentApproval(view, id)
	if err != nil {
		return nil, nil, fsm.EscrowPerson{}, err
	}
	if a.Request.Kind != fsm.CeremonyEscrow {
		return refuse(fsm.NotAllowed, "ceremony %v is a %s, not an escrow", id, a.Request.Kind)
	}
	person, ok := a.Request.Escrow.Person(name)
	if !ok || person.Writer != writer {
		return refuse(fsm.NotAllowed, "the operators approved no file for %.80q at node %s", name, c.memberNameOrID(view, writer))
	}
	if max(view.Time(), c.node.Now().UnixMilli()) > a.Request.Expires {
		return nil, nil, person, c.node.ExpiredError(view, "ceremony "+id.String(), a.Request.Expires)
	}
	if had := a.Row.FileFor(name); had != (dkek.Hash{}) {
		return refuse(fsm.Exists, "the file of %s is recorded already, with SHA-256 %v: keep that one", name, had)
	}
	sharing := a.Row.Escrowed(a.Request)
	if sharing == nil {
		return refuse(fsm.WrongState, "the dealers of escrow %v have not all dealt yet: try again in a moment", id)
	}
	return a, sharing, person, nil
}

// committedEscrowSubShares returns what this node dealt, if it is what the log has recorded of it.
func (c *Manager) committedEscrowSubShares(a *approval.VerifiedCeremony, sharing *dkek.Sharing) (*dkek.SubShares, error) {
	i := sharing.Plan.DealerIndex(c.node.ID())
	if i < 0 {
		return nil, &fsm.Error{Code: fsm.NotAllowed, Message: "this node deals nothing in this escrow"}
	}
	dealt := c.subSharesFor(a.Request.Ceremony)
	if dealt == nil || !sameDealing(sharing.Dealings[i], dealt.Dealing()) {
		return nil, ErrLost
	}
	return dealt, nil
}

// BuildEscrowFile is Node.EscrowFile.
func (c *Manager) BuildEscrowFile(
	ctx context.Context, caller local.Caller, id fsm.CeremonyID, name string,
) ([]byte, error) {
	if err := c.node.FencedErr(); err != nil { // a writer that is not a dealer proposes nothing that would be refused
		return nil, err
	}
	view, err := c.node.LatestView(ctx)
	if err != nil {
		return nil, err
	}
	a, sharing, person, err := c.AuthoriseEscrowFile(view, c.node.ID(), id, name)
	if err != nil {
		return nil, err
	}
	cluster, ok := view.Cluster()
	if !ok {
		return nil, local.ErrNoCluster
	}
	file := &escrow.File{
		ClusterName: cluster.Name, Ceremony: id, Time: a.Row.Time, People: a.Request.Escrow.Whose(), PersonName: name, Sharing: sharing,
	}
	for _, dealer := range sharing.Plan.Dealers {
		ciphertext, err := c.requestEscrowSubShare(ctx, view, a, sharing, person, dealer)
		if err != nil {
			return nil, fmt.Errorf("node: escrow: what %s deals to %s: %w", c.memberNameOrID(view, dealer.Node), name, err)
		}
		file.Ciphertexts = append(file.Ciphertexts, ciphertext)
		if err := c.node.Failpoint(ctx, "part fetched"); err != nil {
			return nil, err
		}
	}
	content, err := file.Encode()
	if err != nil {
		return nil, err
	}
	return c.auditFileFetch(ctx, caller, "escrow.fetch", name, id, content)
}

// requestEscrowSubShare asks one dealer for what it encrypts to a person.
func (c *Manager) requestEscrowSubShare(ctx context.Context, view *fsm.View, a *approval.VerifiedCeremony, sharing *dkek.Sharing,
	person fsm.EscrowPerson, dealer dkek.Holder) ([]byte, error) {
	q := EscrowRequest{Ceremony: a.Request.Ceremony, AppliedIndex: view.Index(), Person: person.Name}
	if dealer.Node == c.node.ID() {
		self, ok := view.Member(c.node.ID())
		if !ok {
			return nil, errors.New("node: this node is no member")
		}
		answer, err := c.HandleEscrow(ctx, self, q)
		return answer.Sealed, err
	}
	transcript, err := a.EscrowTranscript(dealer.Node, c.node.ID(), sharing, person)
	if err != nil {
		return nil, err
	}
	return c.requestAndVerifyShare(ctx, view, MethodEscrow, q, dealer, transcript)
}
