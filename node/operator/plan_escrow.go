package operator

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// ownFileTime is how long the author leaves an escrow file for the approver whose file it is.
const ownFileTime = 30 * time.Second

// escrowStep deals shares to people. Approvers fetch and check their own files, and the author fetches the others.
type escrowStep struct {
	Threshold int                `json:"threshold"`
	People    []api.EscrowPerson `json:"people"`
	Writer    string             `json:"writer"` // the ID of the holder that assembles the files

	opened   string    // the ceremony that this process has opened
	attended string    // the ceremony that the next fields are about
	approved time.Time // when this process first saw it approved
	stored   []string  // the people whose files need no more work here
}

func (s *escrowStep) request() api.EscrowRequest {
	q := api.EscrowRequest{Threshold: s.Threshold, People: slices.Clone(s.People)}
	for i := range q.People {
		q.People[i].Node = s.Writer
	}
	return q
}

func (s *escrowStep) describe(at *planned) (stepFacts, error) {
	facts := stepFacts{ceremony: fsm.CeremonyEscrow, fields: []string{"Escrow"}}
	writer, err := at.plan.member(s.Writer)
	if err != nil || writer.Leaves {
		return facts, errors.New("the node that writes the files must stay a member")
	}
	if n := len(s.People); s.Threshold < 2 || s.Threshold > n || n > dkek.MaxHolders {
		return facts, fmt.Errorf("an escrow needs from 2 to %d people, and a threshold from 2 to their number",
			dkek.MaxHolders)
	}
	var names []string
	for i, p := range s.People {
		same := func(o api.EscrowPerson) bool { return o.Name == p.Name || o.Recipient == p.Recipient }
		if err := escrow.CheckRecipient(dkek.Person{Name: p.Name, Recipient: p.Recipient}); err != nil {
			return facts, err
		} else if slices.ContainsFunc(s.People[:i], same) {
			return facts, fmt.Errorf("the name or the age key of %s is given twice", p.Name)
		}
		names, facts.details = append(names, p.Name), append(facts.details, p.Name+": "+p.Recipient)
	}
	facts.details = append(facts.details, "the encrypted files are assembled at "+writer.Name)
	who := fmt.Sprintf("any %d of %s", s.Threshold, strings.Join(names, ", "))
	facts.text, facts.final = "make an escrow for "+who, who+" together can get every key, permanently"
	facts.warnings = []string{"get each age key of the escrow from its owner: whoever has that key gets the share"}
	return facts, nil
}

func (s *escrowStep) permits(_ *planRun, _ *planned, o *fsm.Open) error {
	return checkEscrow(o.Escrow, s.request())
}

func (s *escrowStep) do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error) {
	if err := checkFolder(cmp.Or(r.options.Folder, ".")); err != nil {
		return api.Ceremony{}, err
	}
	q := s.request()
	q.CeremonyTerms = at.ceremonyTerms()
	c, err := r.op.Escrow(ctx, q)
	s.opened = c.ID
	return c, err
}

// done also compares the caller's files with the sharing that the member has recorded: the writer could invent them.
func (s *escrowStep) done(ctx context.Context, v *planView, at *planned) (bool, error) {
	status, err := v.status(ctx)
	if err != nil || status.DKEK.Escrow == nil {
		return false, err
	}
	c, o, err := s.show(ctx, v.op, status.DKEK.Escrow.Ceremony)
	if o == nil || at.rekeyed && o.Source.KCV.String() == at.plan.doc.KCV {
		return false, err
	}
	for _, p := range s.People {
		path, _, file := findEscrowFile(v.options.Folder, o, p.Name)
		if file != nil && !strings.Contains(c.Detail, file.SharingHash().String()) {
			return false, hints.With("do not rely on this escrow: tell the other operators",
				fmt.Errorf("%s is not of the sharing that the cluster has recorded", path))
		}
	}
	return true, nil
}

// show fetches a ceremony. The Open is nil unless it is an escrow with the terms of this step.
func (s *escrowStep) show(ctx context.Context, op *Operator, id string) (api.Ceremony, *fsm.Open, error) {
	c, err := op.client.CeremonyShow(ctx, api.CeremonyQuery{ID: id})
	if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		return c, nil, nil
	} else if err != nil {
		return c, nil, err
	}
	o, err := fsm.ParseOpen(c.Open)
	if err != nil || o.Ceremony.String() != id || o.Escrow == nil || checkEscrow(o.Escrow, s.request()) != nil {
		return c, nil, err
	}
	return c, o, nil
}

func (s *escrowStep) attend(ctx context.Context, r *planRun, at *planned) error {
	signed, err := readRecord[signedStep](r.journal, at.record())
	id := cmp.Or(s.opened, signed.Ceremony)
	if err != nil || id == "" || r.options.Folder == "" && !r.isAuthor() {
		return err
	}
	c, o, err := s.show(ctx, r.op, id)
	self := reportOf(r.reports(), r.own).Name
	if o != nil && c.State == api.CeremonyDone && !slices.Contains(s.stored, self) {
		return r.checkOwnEscrow(ctx, o, self) // an earlier call may have stopped at this check
	} else if o == nil || c.State != api.CeremonyApproved || !r.isAuthor() && !r.hasSigned(c) {
		return err
	}
	if s.attended != id {
		s.attended, s.approved, s.stored = id, time.Now(), nil
	}
	for _, p := range s.People {
		own := p.Name == self
		approves := slices.ContainsFunc(c.Approvals, func(a api.Approval) bool { return a.Name == p.Name })
		leftOver := r.isAuthor() && (!approves || time.Since(s.approved) > ownFileTime)
		if slices.Contains(s.stored, p.Name) || !own && !leftOver {
			continue
		}
		switch err := s.collect(ctx, r, o, p.Name, own); {
		case errors.Is(err, &api.Error{Code: api.CodeWrongState}): // the dealers are not ready, or it has just ended
			return nil
		case err != nil && !errors.Is(err, &api.Error{Code: api.CodeExists}):
			return err
		}
		s.stored = append(s.stored, p.Name)
	}
	return nil
}

// collect stores a person's file, checks it if it is the caller's own, and only then lets the cluster record it.
func (s *escrowStep) collect(ctx context.Context, r *planRun, o *fsm.Open, name string, own bool) error {
	writer, _ := r.plan.member(s.Writer)
	ctx = client.WithMember(ctx, writer.Endpoint)
	q := api.EscrowCollectRequest{EscrowFileRequest: api.EscrowFileRequest{Ceremony: o.Ceremony.String(), Person: name}}
	path, content, file := findEscrowFile(r.options.Folder, o, name)
	if file == nil {
		answer, err := r.op.client.EscrowCollect(ctx, q)
		if err != nil {
			return err
		} else if err := saveEscrowFile(o, name, path, answer.File); err != nil {
			return err
		}
		content = answer.File
	}
	next := fmt.Sprintf("%s takes it, and runs nodectl dkek check %s --identity %[1]s.key", name, filepath.Base(path))
	if own && r.options.EscrowKeys != nil {
		if err := r.checkOwnEscrow(ctx, o, name); err != nil {
			return err
		}
		next = "checked with your escrow key"
	}
	hash := sha256.Sum256(content)
	q.SHA256 = hash[:]
	_, err := r.op.client.EscrowCollect(ctx, q)
	if err == nil || errors.Is(err, &api.Error{Code: api.CodeExists}) {
		r.op.say("wrote %s: %s", path, next)
		if usual := name + ".escrow"; filepath.Base(path) != usual {
			r.op.note("%s is not of this escrow, and was left as it is", usual)
		}
	}
	return err
}

// checkOwnRecipient refuses a plan that encrypts the caller's share to another key. The check of the file would come
// too late for that: by then the author can have fetched it.
func (r *planRun) checkOwnRecipient(ctx context.Context) error {
	self := reportOf(r.reports(), r.own).Name
	for _, at := range r.plan.steps[r.next:] {
		s, ok := at.step.(*escrowStep)
		if !ok || r.options.EscrowKeys == nil {
			continue
		}
		for _, p := range s.People {
			if p.Name != self {
				continue
			}
			fits := func(k *age.X25519Identity) bool { return k.Recipient().String() == p.Recipient }
			if keys, err := r.options.EscrowKeys(ctx); err != nil {
				return err
			} else if !slices.ContainsFunc(keys, fits) {
				return hints.With("if you have that key, give it with --identity; otherwise run nodectl plan cancel",
					fmt.Errorf("the plan encrypts the share of %s to %s, which is not your escrow key",
						self, p.Recipient))
			}
		}
	}
	return nil
}

// checkOwnEscrow checks the caller's file, if the caller has it and its key.
func (r *planRun) checkOwnEscrow(ctx context.Context, o *fsm.Open, name string) (err error) {
	path, content, file := findEscrowFile(r.options.Folder, o, name)
	if _, keeps := o.Escrow.Person(name); keeps && file == nil {
		r.op.note("%s has your escrow file: get it, and check it with nodectl dkek check", r.plan.Author)
	} else if keeps && r.options.EscrowKeys != nil {
		_, err = EscrowFile{Name: path, Content: content, Identities: r.options.EscrowKeys}.Check(ctx)
	}
	return err
}

// findEscrowFile returns a person's file of an escrow, or only the path for it if the folder lacks it.
func findEscrowFile(folder string, o *fsm.Open, name string) (path string, _ []byte, _ *escrow.File) {
	for _, base := range []string{fmt.Sprintf("%s-%.8s", name, o.Ceremony.String()), name} {
		candidate := filepath.Join(folder, base+".escrow")
		content, _ := os.ReadFile(candidate)
		if f, err := escrow.Parse(content); err == nil && f.Ceremony == o.Ceremony && f.Name == name {
			return candidate, content, f
		}
		if path == "" || isAbsent(candidate) {
			path = candidate
		}
	}
	return path, nil, nil
}
