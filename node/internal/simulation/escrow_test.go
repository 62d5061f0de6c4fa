package simulation_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A dkekCopy is the files of one escrow or export, with the keys that open them.
type dkekCopy struct {
	number int
	kcv    string
	enter  enterFiles
	files  int    // how many are entered
	escrow []byte // one of the files; nil for an export

	ceremony  string
	cluster   *nodetest.Cluster       // only to be compared
	combined  map[string]*dkek.Secret // what each person got by combining files
	operators []string                // those of them who were operators then; a later escrow has other age keys
}

// exportKeeper has the share files of an export.
const exportKeeper = "the keeper of the share files"

// enterFiles decrypts files, and enters them at the socket of a node.
type enterFiles func(*operator.Operator, fsm.CeremonyKind) (api.Ceremony, error)

func (c *dkekCopy) String() string { return fmt.Sprintf("copy %d of a DKEK", c.number) }

// source returns the argument of a plan in which the files are entered at one node.
func (c *dkekCopy) source(at *member) *operator.DKEKSource {
	source := &operator.DKEKSource{Escrow: c.escrow, At: []api.ImportPart{{Node: at.Name, Files: c.files}}}
	if c.escrow == nil {
		source.KCV = c.kcv
	}
	return source
}

// keepCopy keeps the files of a ceremony that has succeeded.
func (w *world) keepCopy(c api.Ceremony, files int, enter enterFiles) *dkekCopy {
	terms, err := fsm.ParseCeremonyRequest(c.Open)
	must(err)
	kept := &dkekCopy{number: len(w.dkekCopies) + 1, kcv: terms.Source.KCV.String(), files: files, enter: enter}
	kept.ceremony, kept.cluster = c.ID, w.cluster
	w.say("  people keep it as %v", kept)
	w.dkekCopies = append(w.dkekCopies, kept)
	return kept
}

func (w *world) copiesOf(kcv string) []*dkekCopy {
	return those(w.dkekCopies, func(c *dkekCopy) bool { return c.kcv == kcv })
}

// openApproved opens a ceremony with a method of node/operator, and approves it. An expected refusal ends the step.
func openApproved[Q any](
	w *world, open func(*operator.Operator, context.Context, Q) (api.Ceremony, error), request Q, expected ...api.Code,
) api.Ceremony {
	by := w.enoughOperators()
	op := w.proceduresOf(w.somewhere(by[0]))
	defer op.Client().Close()
	w.settled = false
	view, asked := w.newestView(), w.now()
	opened, err := open(op, w.ctx(), request)
	if refusal, ok := errors.AsType[*api.Error](err); ok && slices.Contains(expected, refusal.Code) {
		w.say("  refused: %s", refusal.Code)
		w.requireDue(refusal, view, asked)
		need(false)
	}
	rights.require(err == nil, "%s, %T: %v", by[0].Name, request, err)
	w.approve(opened.ID, by)
	return opened
}

// atSockets repeats a procedure at the socket of each of these members, until a ceremony has ended. It fails at a
// member that has no part, or does not know of the approvals yet.
func (w *world) atSockets(members []*member, c api.Ceremony, do func(*member, *operator.Operator) error) api.Ceremony {
	done := map[*member]bool{}
	allEnds.eventually(func() string {
		var failures error
		for _, m := range those(members, func(m *member) bool { return !done[m] }) {
			socket := w.cluster.Socket(m.Member)
			err := do(m, operator.New(operator.Config{Client: socket}))
			socket.Close()
			done[m], failures = err == nil, errors.Join(failures, err)
		}
		if c = w.ceremony(c.ID); c.EndedAt == nil {
			return fmt.Sprintf("the %s is %s: %v", c.Kind, c.State, failures)
		}
		return ""
	})
	return c
}

// writeFiles carries out an escrow or an export that is approved.
func (w *world) writeFiles(c api.Ceremony, write func(*member, *operator.Operator) error) {
	c = w.atSockets(w.members, c, write)
	need(!strings.HasSuffix(c.Detail, sharesReplaced))
	allEnds.require(c.State == api.CeremonyDone, "the %s: %s: %s", c.Kind, c.Outcome, c.Detail)
}

// sharesUnavailable are the refusals of a ceremony while another one runs, or too few shares are left.
var sharesUnavailable = []api.Code{api.CodeWrongState, api.CodeConflict, api.CodeTooMany}

func (w *world) exportDKEK() {
	w.settle()
	w.say("the DKEK is exported")
	folder, key := w.t.TempDir(), secret.Random(keyblob.ShareKeySize) // to derive it from a password takes seconds
	newKey := func(context.Context) (*dkek.Secret, error) { return key.Clone(), nil }
	opened := openApproved(w, (*operator.Operator).ExportDKEK, api.ExportDKEKRequest{}, sharesUnavailable...)
	w.writeFiles(opened, func(m *member, op *operator.Operator) error {
		_, err := op.WriteShareFile(w.ctx(), filepath.Join(folder, m.Name+".pbe"), newKey)
		return err
	})
	paths, _ := filepath.Glob(filepath.Join(folder, "*.pbe"))
	decrypt := func() (shares []*dkek.Secret) {
		for _, path := range paths {
			share, err := keyblob.OpenShareWith(key, readFile(path))
			filesOpen.require(err == nil, "%s: %v", filepath.Base(path), err)
			shares = append(shares, share)
		}
		return shares
	}
	kept := w.keepCopy(opened, len(paths), func(op *operator.Operator, kind fsm.CeremonyKind) (api.Ceremony, error) {
		return op.EnterShares(w.ctx(), kind, len(paths), func(context.Context) ([]*dkek.Secret, error) { return decrypt(), nil })
	})
	combined, err := dkek.CombineXORShares(decrypt())
	filesOpen.require(err == nil, "%v: %v", kept, err)
	kept.combined = map[string]*dkek.Secret{exportKeeper: combined}
}

// escrowPeople are two operators and a notary, of whom any two open their files later.
type escrowPeople struct {
	request api.EscrowRequest
	keys    map[string][]*age.X25519Identity
	folder  string
}

func (w *world) newEscrowPeople() escrowPeople {
	e := escrowPeople{api.EscrowRequest{Threshold: 2}, map[string][]*age.X25519Identity{}, w.t.TempDir()}
	for _, name := range append(names(w.enoughOperators()), "notary") {
		key, err := testage.GenerateIdentity()
		must(err)
		e.keys[name] = append(e.keys[name], key)
		e.request.People = append(e.request.People, api.EscrowPerson{Name: name, Recipient: key.Recipient().String()})
	}
	return e
}

func (w *world) makeEscrow() {
	w.settle()
	w.say("an escrow is made")
	e := w.newEscrowPeople()
	opened := openApproved(w, (*operator.Operator).Escrow, e.request, sharesUnavailable...)
	w.writeFiles(opened, func(_ *member, op *operator.Operator) error {
		_, _, err := op.WriteEscrowFiles(w.ctx(), e.folder)
		return err
	})
	w.keepEscrow(e, opened)
}

// keepEscrow keeps the files of an escrow that has succeeded.
func (w *world) keepEscrow(e escrowPeople, c api.Ceremony) {
	contents := map[string][]byte{}
	paths, _ := filepath.Glob(filepath.Join(e.folder, "*.escrow"))
	for _, path := range paths {
		if file, err := escrow.Parse(readFile(path)); err == nil && fsm.CeremonyID(file.Ceremony).String() == c.ID {
			contents[file.PersonName] = readFile(path)
		}
	}
	filesOpen.require(len(contents) == len(e.keys), "the escrow has succeeded with %d files", len(contents))
	enter := func(op *operator.Operator, kind fsm.CeremonyKind) (api.Ceremony, error) {
		var files []operator.EscrowFile
		present := shuffled(w, slices.Sorted(maps.Keys(e.keys)))[:e.request.Threshold]
		for _, name := range present {
			files = append(files, operator.EscrowFile{
				Name: name, Content: contents[name],
				Identities: func(context.Context) ([]*age.X25519Identity, error) { return e.keys[name], nil },
			})
		}
		return op.EnterEscrowFiles(w.ctx(), kind, present, files...)
	}
	operators := names(w.cluster.Operators)
	kept := w.keepCopy(c, e.request.Threshold, enter)
	kept.combined, kept.operators = e.combine(contents), those(operators, func(name string) bool { return contents[name] != nil })
	kept.escrow = contents["notary"]
	w.escrow, w.escrowOf = c.ID, kept.kcv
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
	m := pick(w, w.members)
	request := api.ImportDKEKRequest{KCV: from.kcv, At: []api.ImportPart{{Node: m.Name, Files: from.files}}}
	w.enterCopy(from, m, fsm.CeremonyCreate, openApproved(w, (*operator.Operator).ImportDKEK, request))
}

// reshareFrom replaces lost shares.
func (w *world) reshareFrom(from *dkekCopy) {
	w.addScratchDevices()
	m := pick(w, w.members)
	w.say("  new shares are dealt from %v", from)
	request := api.ReshareRequest{Holders: w.holdersIfRequired(), At: []api.ImportPart{{Node: m.Name, Files: from.files}}}
	w.enterCopy(from, m, fsm.CeremonyReshare, openApproved(w, (*operator.Operator).Reshare, request))
}

func (w *world) enterCopy(from *dkekCopy, at *member, kind fsm.CeremonyKind, c api.Ceremony) {
	c = w.atSockets([]*member{at}, c, func(_ *member, op *operator.Operator) error {
		_, err := from.enter(op, kind)
		return err
	})
	if w.changesScratch(c.Detail) {
		w.reshareFrom(from)
		return
	}
	filesOpen.require(c.State == api.CeremonyDone, "the %s: %s: %s", c.Kind, c.Outcome, c.Detail)
}
