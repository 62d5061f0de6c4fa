package simulation_test

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"slices"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/keybackup"
)

// importBackup tries the way back after all machines are lost: a new cluster gets the DKEK from share
// files, and the keys from a backup. The old cluster goes on meanwhile.
func (w *world) importBackup() {
	need(!w.recovered && len(w.backups) > 0)
	w.settle()
	d, _ := w.rekey()
	b := pick(w, those(w.backups, func(b *backup) bool {
		view := parseBackup(b.file).Machine.State()
		proven, _ := view.Proven()
		return len(b.versions) > 0 && proven.KCV.String() == d.KCV && !view.RewrapDue()
	}))
	w.say("the DKEK is exported, and %v is imported into a new cluster", b)
	shares := w.exportDKEK()

	next := newWorld(w.t, setup{version: fsm.CommandVersion})
	defer next.end()
	next.startBlank()
	next.importDKEK(shares)
	next.model = b.model.clone()
	clear(next.clients)
	next.clearMarks()
	for r, v := range next.versions {
		if v.mayBeGone(b.at) {
			delete(next.versions, r)
		} else if v.state == api.VersionPending {
			v.state = api.VersionDisabled
		}
	}

	operator := next.operator()
	call := func(_ context.Context, route string, request, answer any) error {
		if refusal := next.ask(operator, route, request, answer, api.Codes()...); refusal != nil {
			return refusal
		}
		return nil
	}
	report, err := keybackup.Import(w.ctx(), call, parseBackup(b.file), keybackup.Options{})
	if errors.Is(err, keybackup.ErrNeedsRule) {
		for _, name := range keyNames {
			if slices.ContainsFunc(report.LeftOut, func(item keybackup.Item) bool { return item.Key == name }) {
				next.setRule(name)
			}
		}
		_, err = keybackup.Import(w.ctx(), call, parseBackup(b.file), keybackup.Options{})
	}
	keysStay.require(err == nil, "%v", err)
	for name := range b.rules {
		approvals.require(next.newest(name) == nil || next.rules[name] != nil, "%s is imported without its rule", name)
	}
	next.settle()
	next.compareKeys(next.members[:1])
	had, has := parseBackup(b.file).Machine.State().RekeyCounts().Older, next.status(operator).Keys.Older
	statusHolds.require(has == had, "%d versions are older than the DKEK, and %d were in the backup", has, had)
}

// exportDKEK returns what is in the share files of an export.
func (w *world) exportDKEK() (shares []*dkek.Secret) {
	var opened api.Ceremony
	need(w.ask(w.operator(), api.DKEKExport, api.ExportDKEKRequest{}, &opened, api.CodeWrongState, api.CodeConflict, api.CodeTooMany) == nil)
	w.approve(opened.ID, w.enoughOperators())
	written := map[*member]bool{}
	allEnds.eventually(func() string {
		for _, m := range those(w.members, func(m *member) bool { return !written[m] }) {
			key := secret.Random(keyblob.ShareKeySize) // to derive it from a password takes seconds
			if id, file, err := m.ExportShare(w.ctx(), key); err == nil && m.ShareWritten(w.ctx(), id, sha256.Sum256(file)) == nil {
				share, err := keyblob.OpenShareWith(key, file)
				must(err)
				shares, written[m] = append(shares, share), true
			}
		}
		if c := w.ceremony(opened.ID); c.State != api.CeremonyDone {
			need(c.Outcome != "void") // a reshare has ended meanwhile
			return "the export is " + c.State
		}
		return ""
	})
	return shares
}

// makeEscrow deals shares to two people, whose files are then written.
func (w *world) makeEscrow() {
	need(!w.recovered)
	w.settle()
	w.say("an escrow is made")
	request, opened := api.EscrowRequest{Threshold: 2}, api.Ceremony{}
	for _, name := range []string{"alice", "bob"} {
		identity, err := age.GenerateX25519Identity()
		must(err)
		request.People = append(request.People, api.EscrowPerson{Name: name, Recipient: identity.Recipient().String()})
	}
	need(w.ask(w.operator(), api.DKEKEscrow, request, &opened, api.CodeWrongState, api.CodeConflict, api.CodeTooMany) == nil)
	w.approve(opened.ID, w.enoughOperators())
	var id fsm.CeremonyID
	_, err := hex.Decode(id[:], []byte(opened.ID))
	must(err)
	allEnds.eventually(func() string {
		for _, m := range w.members {
			for _, p := range request.People {
				if file, err := m.EscrowFile(w.ctx(), id, p.Name); err == nil {
					m.EscrowWritten(w.ctx(), id, p.Name, sha256.Sum256(file)) // if it fails, the next round writes the file again
				}
			}
		}
		if c := w.ceremony(opened.ID); c.State != api.CeremonyDone {
			need(c.Outcome != "void") // a reshare has ended meanwhile
			return "the escrow is " + c.State
		}
		return ""
	})
	d, _ := w.rekey()
	w.escrow, w.escrowOf = opened.ID, d.KCV
}

// showsEscrow reports whether a status has the last escrow, whatever has happened since, and then no warning about it.
// After a rekey, the warning stays until the new escrow opens a known backup.
func (w *world) showsEscrow(status api.Status) bool {
	if status.DKEK.Escrow == nil {
		return w.escrowOf != status.DKEK.KCV
	}
	lacksBackup := status.DKEK.Rekey != nil && status.DKEK.Recovery.RebuildKCV != status.DKEK.KCV
	return status.DKEK.Escrow.Ceremony == w.escrow && (lacksBackup || !slices.Contains(status.Topics, api.TopicEscrow))
}

func (w *world) importDKEK(shares []*dkek.Secret) {
	m := w.cluster.Leader()
	opened, err := m.OpenImport(w.ctx(), []node.ImportPart{{Node: m.ID(), Files: len(shares)}}, dkek.KCV{}, node.CeremonyOptions{})
	allEnds.require(err == nil, "%v", err)
	w.cluster.Approve(opened.ID, neededOperators)
	_, err = m.EnterShares(w.ctx(), shares)
	allEnds.require(err == nil, "%v", err)
	w.cluster.Done(opened.ID)
}
