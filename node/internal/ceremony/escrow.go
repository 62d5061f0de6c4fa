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
func (c *Ceremonies) OpenEscrow(ctx context.Context, people []fsm.EscrowPerson, options Options) (*Info, error) {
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
		if plan.Dealers, err = dealers(view, o, source, c.healthy(ctx, source)); err != nil {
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

// escrow deals to the people, and waits for their files. The leader closes when all are
// written.
func (r *runner) escrow(ctx context.Context, view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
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
		r.say("waiting for the dealers")
	case len(here) > 0:
		r.say("waiting for the files of " + strings.Join(here, ", ") + ": on this node, nodectl dkek escrow FOLDER")
	case len(missing) > 0:
		r.say("waiting for the other nodes' files")
	case r.node.IsLeader():
		return r.close(ctx, fsm.OutcomeSuccess,
			fmt.Sprintf("sharing %v, any %d of %d people", sharing.Hash(), sharing.Plan.Threshold, len(sharing.Plan.Holders)))
	}
	return nil
}

// dealToPeople deals this node's partial once and commits the public half. What it dealt
// is in its memory only, until all files are written.
func (r *runner) dealToPeople(ctx context.Context, view *fsm.View, row *fsm.Ceremony) error {
	recorded, ok := row.DealtBy(r.node.ID())
	dealt := r.all.dealtBy(r.id)
	switch {
	case ok && (dealt == nil || !sameDealing(recorded, dealt.Dealing())):
		return ErrLost
	case ok:
		return nil
	}
	a, err := r.all.pins.Approved(view, r.id)
	if err != nil {
		return err
	}
	if dealt == nil {
		for _, p := range a.Open.Escrow.People {
			if err := escrow.CheckRecipient(p.Who()); err != nil {
				return &approval.Failure{Detail: err.Error()}
			}
		}
		r.say("dealing")
		if _, err := r.draw(a); err != nil {
			return err
		}
	}
	return r.recordDealing(ctx, a)
}

// EscrowRequest is what a node that writes a person's file asks a dealer.
type EscrowRequest struct {
	Ceremony fsm.CeremonyID `cbor:"1,keyasint"`
	Index    uint64         `cbor:"2,keyasint"` // applied at the asking node: the dealer may lag
	Person   string         `cbor:"3,keyasint"`
}

// AnswerEscrow encrypts what this node has dealt to a person, for the node that writes
// the person's file. The order is that of every release: check, commit, record, and only
// then encrypt. The answer is Sealed to the person and to no node.
func (c *Ceremonies) AnswerEscrow(ctx context.Context, from *fsm.Member, q EscrowRequest) (ShareAnswer, error) {
	c.catchUp(ctx, q.Index)
	a, sharing, person, err := c.MayWrite(c.node.View(), from.ID, q.Ceremony, q.Person)
	if err != nil {
		return ShareAnswer{}, c.refused(from, q.Ceremony, err)
	}
	dealt, err := c.hasDealtTo(a, sharing)
	if err != nil {
		return ShareAnswer{}, c.refused(from, q.Ceremony, err)
	}
	note := share.Release{
		Ceremony: q.Ceremony, Open: a.Hash, Recipient: from.Holder(), Purpose: fsm.ReleaseEscrow,
		Epoch: a.Open.Source.Epoch, Attempt: a.Open.Source.Attempt, Time: c.node.Now().UnixMilli(),
	}
	if err := c.recordRelease(ctx, a, note); err != nil {
		return ShareAnswer{}, err
	}
	ciphertext, err := escrow.Seal(person.Who(), q.Ceremony, dealt)
	if err != nil {
		return ShareAnswer{}, err
	}
	transcript, err := a.EscrowTranscript(c.node.ID(), from.ID, sharing, person)
	if err != nil {
		return ShareAnswer{}, err
	}
	signature, err := fsm.SignMessage(c.node.CurrentKey().Signer, fsm.DomainRelease, SignedRelease(transcript, ciphertext))
	c.node.Logger().Info("ceremony: share released for a person", "ceremony", q.Ceremony, "to", from.Name, "person", person.Name)
	return ShareAnswer{Sealed: ciphertext, Signature: signature}, err
}

// MayWrite checks whether a node may write a person's file. The writing node and each dealer
// call it. It relies on the node's own pins and clock, and on the exact bytes that operators
// signed.
func (c *Ceremonies) MayWrite(view *fsm.View, writer dkek.NodeID, id fsm.CeremonyID, name string) (*approval.Approved, *dkek.Sharing, fsm.EscrowPerson, error) {
	refuse := func(code fsm.Code, format string, args ...any) (*approval.Approved, *dkek.Sharing, fsm.EscrowPerson, error) {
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
	a, err := c.pins.Approved(view, id)
	if err != nil {
		return nil, nil, fsm.EscrowPerson{}, err
	}
	if a.Open.Kind != fsm.CeremonyEscrow {
		return refuse(fsm.NotAllowed, "ceremony %v is a %s, not an escrow", id, a.Open.Kind)
	}
	person, ok := a.Open.Escrow.Person(name)
	if !ok || person.Writer != writer {
		return refuse(fsm.NotAllowed, "the operators approved no file for %.80q at node %s", name, c.nameOf(view, writer))
	}
	if max(view.Time(), c.node.Now().UnixMilli()) > a.Open.Expires {
		return nil, nil, person, c.node.ExpiredError(view, "ceremony "+id.String(), a.Open.Expires)
	}
	if had := a.Row.FileFor(name); had != (dkek.Hash{}) {
		return refuse(fsm.Exists, "the file of %s is recorded already, with SHA-256 %v: keep that one", name, had)
	}
	sharing := a.Row.Escrowed(a.Open)
	if sharing == nil {
		return refuse(fsm.WrongState, "the dealers of escrow %v have not all dealt yet: try again in a moment", id)
	}
	return a, sharing, person, nil
}

// hasDealtTo returns what this node dealt, if it is what the log has recorded of it.
func (c *Ceremonies) hasDealtTo(a *approval.Approved, sharing *dkek.Sharing) (*dkek.SubShares, error) {
	i := sharing.Plan.DealerIndex(c.node.ID())
	if i < 0 {
		return nil, &fsm.Error{Code: fsm.NotAllowed, Message: "this node deals nothing in this escrow"}
	}
	dealt := c.dealtBy(a.Open.Ceremony)
	if dealt == nil || !sameDealing(sharing.Dealings[i], dealt.Dealing()) {
		return nil, ErrLost
	}
	return dealt, nil
}

// EscrowFile is Node.EscrowFile.
func (c *Ceremonies) EscrowFile(
	ctx context.Context, caller local.Caller, id fsm.CeremonyID, name string,
) ([]byte, error) {
	if err := c.node.FencedErr(); err != nil { // a writer that is not a dealer proposes nothing that would be refused
		return nil, err
	}
	view, err := c.node.LatestView(ctx)
	if err != nil {
		return nil, err
	}
	a, sharing, person, err := c.MayWrite(view, c.node.ID(), id, name)
	if err != nil {
		return nil, err
	}
	cluster, ok := view.Cluster()
	if !ok {
		return nil, local.ErrNoCluster
	}
	file := &escrow.File{
		ClusterName: cluster.Name, Ceremony: id, Time: a.Row.Time, People: a.Open.Escrow.Whose(), PersonName: name, Sharing: sharing,
	}
	for _, dealer := range sharing.Plan.Dealers {
		ciphertext, err := c.askForPart(ctx, view, a, sharing, person, dealer)
		if err != nil {
			return nil, fmt.Errorf("node: escrow: what %s deals to %s: %w", c.nameOf(view, dealer.Node), name, err)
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
	return c.auditFetch(ctx, caller, "escrow.fetch", name, id, content)
}

// askForPart asks one dealer for what it encrypts to a person.
func (c *Ceremonies) askForPart(ctx context.Context, view *fsm.View, a *approval.Approved, sharing *dkek.Sharing,
	person fsm.EscrowPerson, dealer dkek.Holder) ([]byte, error) {
	q := EscrowRequest{Ceremony: a.Open.Ceremony, Index: view.Index(), Person: person.Name}
	if dealer.Node == c.node.ID() {
		self, ok := view.Member(c.node.ID())
		if !ok {
			return nil, errors.New("node: this node is no member")
		}
		answer, err := c.AnswerEscrow(ctx, self, q)
		return answer.Sealed, err
	}
	transcript, err := a.EscrowTranscript(dealer.Node, c.node.ID(), sharing, person)
	if err != nil {
		return nil, err
	}
	return c.askSigned(ctx, view, MethodEscrow, q, dealer, transcript)
}
