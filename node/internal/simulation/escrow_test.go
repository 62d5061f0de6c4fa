package simulation_test

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
)

// A dkekCopy is the files of one escrow or export, with the keys that open them.
type dkekCopy struct {
	number int
	kcv    string
	open   func() []*dkek.Secret // decrypts the files, and returns what people enter at a node
}

func (c *dkekCopy) String() string { return fmt.Sprintf("copy %d of a DKEK", c.number) }

// keepCopy keeps the files of a ceremony that has succeeded. It returns the check value that was approved.
func (w *world) keepCopy(c api.Ceremony, open func() []*dkek.Secret) string {
	terms, err := fsm.ParseOpen(c.Open)
	must(err)
	kept := &dkekCopy{number: len(w.dkekCopies) + 1, kcv: terms.Source.KCV.String(), open: open}
	w.say("  people keep it as %v", kept)
	w.dkekCopies = append(w.dkekCopies, kept)
	return kept.kcv
}

func (w *world) copiesOf(kcv string) []*dkekCopy {
	return those(w.dkekCopies, func(c *dkekCopy) bool { return c.kcv == kcv })
}

// writeFiles opens and approves an escrow or an export, and calls write for each member until it has succeeded.
func (w *world) writeFiles(route string, request any, write func(*member, fsm.CeremonyID)) (opened api.Ceremony) {
	need(w.ask(w.operator(), route, request, &opened, api.CodeWrongState, api.CodeConflict, api.CodeTooMany) == nil)
	w.approve(opened.ID, w.enoughOperators())
	var id fsm.CeremonyID
	_, err := hex.Decode(id[:], []byte(opened.ID))
	must(err)
	allEnds.eventually(func() string {
		for _, m := range w.members {
			write(m, id)
		}
		if c := w.ceremony(opened.ID); c.State != api.CeremonyDone {
			need(c.Outcome != "void") // a reshare has ended meanwhile
			return fmt.Sprintf("the %s is %s", c.Kind, c.State)
		}
		return ""
	})
	return opened
}

func (w *world) exportDKEK() {
	w.settle()
	w.say("the DKEK is exported")
	key := secret.Random(keyblob.ShareKeySize) // to derive it from a password takes seconds
	files, holders := map[string][]byte{}, w.memberNames()
	done := w.writeFiles(api.DKEKExport, api.ExportDKEKRequest{}, func(m *member, _ fsm.CeremonyID) {
		if id, file, err := m.ExportShare(w.ctx(), key); err == nil {
			files[m.Name] = file
			m.ShareWritten(w.ctx(), id, sha256.Sum256(file)) // if it fails, the next round writes the file again
		}
	})
	w.keepCopy(done, func() (shares []*dkek.Secret) {
		for _, name := range those(holders, func(name string) bool { return files[name] != nil }) {
			share, err := keyblob.OpenShareWith(key, files[name])
			filesOpen.require(err == nil, "the share file of %s: %v", name, err)
			shares = append(shares, share)
		}
		return shares
	})
}

// makeEscrow deals shares to three people, of whom any two open their files later.
func (w *world) makeEscrow() {
	w.settle()
	w.say("an escrow is made")
	people, request := []string{"alice", "bob", "carol"}, api.EscrowRequest{Threshold: 2}
	files, keys := map[string][]byte{}, map[string]*age.X25519Identity{}
	for _, name := range people {
		key, err := age.GenerateX25519Identity()
		must(err)
		keys[name] = key
		request.People = append(request.People, api.EscrowPerson{Name: name, Recipient: key.Recipient().String()})
	}
	done := w.writeFiles(api.DKEKEscrow, request, func(m *member, id fsm.CeremonyID) {
		for _, name := range people {
			if file, err := m.EscrowFile(w.ctx(), id, name); err == nil {
				files[name] = file
				m.EscrowWritten(w.ctx(), id, name, sha256.Sum256(file)) // if it fails, the next round writes it again
			}
		}
	})
	w.escrow, w.escrowOf = done.ID, w.keepCopy(done, func() (parts []*dkek.Secret) {
		present := shuffled(w, people)[:request.Threshold]
		for _, name := range present {
			part, err := openEscrow(files[name], keys[name], present)
			filesOpen.require(err == nil, "the escrow file of %s: %v", name, err)
			parts = append(parts, part)
		}
		return parts
	})
}

func openEscrow(content []byte, key *age.X25519Identity, with []string) (*dkek.Secret, error) {
	file, err := escrow.Parse(content)
	if err != nil {
		return nil, err
	}
	share, err := file.Open(key)
	if err != nil {
		return nil, err
	}
	return file.Partial(share, with)
}

// showsEscrow reports whether a status has the last escrow, whatever has happened since, and then no warning about it.
// After a rekey, the warning stays until the new escrow opens a known backup.
func (w *world) showsEscrow(status api.Status) bool {
	d := status.DKEK
	if d.Escrow == nil {
		return w.escrowOf != d.KCV
	}
	lacksBackup := d.Rekey != nil && d.Recovery.RebuildKCV != d.KCV
	return d.Escrow.Ceremony == w.escrow && (lacksBackup || !slices.Contains(status.Topics, api.TopicEscrow))
}

// importDKEK gives a blank cluster the DKEK of a copy.
func (w *world) importDKEK(from *dkekCopy) {
	kcv, err := dkek.ParseKCV(from.kcv)
	must(err)
	m, shares := w.members[0], from.open()
	opened, err := m.OpenImport(w.ctx(), []node.ImportPart{{Node: m.ID(), Files: len(shares)}}, kcv, node.CeremonyOptions{})
	allEnds.require(err == nil, "%v", err)
	w.enterShares(m, opened.ID.String(), shares)
}

// reshareFrom replaces lost shares.
func (w *world) reshareFrom(from *dkekCopy) {
	m, shares, opened := pick(w, w.members), from.open(), api.Ceremony{}
	w.say("  new shares are dealt from %v", from)
	request := api.ReshareRequest{At: []api.ImportPart{{Node: m.Name, Files: len(shares)}}}
	w.ask(w.operator(), api.DKEKReshare, request, &opened)
	w.enterShares(m, opened.ID, shares)
}

func (w *world) enterShares(m *member, ceremony string, shares []*dkek.Secret) {
	w.approve(ceremony, w.enoughOperators())
	_, err := m.EnterShares(w.ctx(), shares)
	filesOpen.require(err == nil, "%v", err)
	c := w.ended(ceremony)
	filesOpen.require(c.State == api.CeremonyDone, "the %s: %s: %s", c.Kind, c.Outcome, c.Detail)
}
