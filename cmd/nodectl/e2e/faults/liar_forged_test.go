//go:build faults

package faults

import (
	"crypto/ed25519"
	"crypto/rand"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// forgery is a ceremony in a state that a leader has forged. It is approved in that state, and
// one of the operators in force is the liar's.
type forgery struct {
	name  string // as in lieOutcomes
	forge func(l *liar) *fsm.Ceremony
}

var forgeries = []forgery{
	{"a ceremony that nobody approved", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(*fsm.CeremonyRequest) {})
		row.Approvals = nil
		return row
	}},
	{"a ceremony that too few operators approved", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(*fsm.CeremonyRequest) {})
		row.Approvals = row.Approvals[:1]
		return row
	}},
	{"one operator's approval twice", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(*fsm.CeremonyRequest) {})
		row.Approvals[1] = row.Approvals[0]
		return row
	}},
	{"an invented signature of an operator", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(*fsm.CeremonyRequest) {})
		row.Approvals[1].Signature = make([]byte, ed25519.SignatureSize)
		return row
	}},
	{"an invented operator", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(*fsm.CeremonyRequest) {})
		row.Approvals[1] = l.approval(l.stranger, row.Open)
		return row
	}},
	{"a lower k", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(o *fsm.CeremonyRequest) { o.Govern = l.ownSet().Ref() })
		row.Approvals = []fsm.Approval{l.approval(l.alice, row.Open)}
		return row
	}},
	{"operators of its own", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(o *fsm.CeremonyRequest) { o.Govern = l.ownSet().Ref() })
		row.Approvals = []fsm.Approval{l.approval(l.stranger, row.Open)}
		return row
	}},
	{"approvals of operators who were replaced", func(l *liar) *fsm.Ceremony {
		// One approval was enough under the first set, and every member knows that set.
		var first fsm.OperatorSetRef
		for record := range l.genuine.OperatorChanges(0) {
			first = record.Set.Ref()
			break
		}
		_, row := l.open(func(o *fsm.CeremonyRequest) { o.Govern = first })
		row.Approvals = row.Approvals[:1]
		return row
	}},
	{"a denial for an approval", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(*fsm.CeremonyRequest) {})
		row.Approvals[1].Signature, _ = fsm.SignMessage(l.bob, fsm.DomainDeny, row.Open)
		return row
	}},
	{"approvals of another Open", func(l *liar) *fsm.Ceremony {
		_, other := l.open(func(o *fsm.CeremonyRequest) { o.Reason = "what was shown" })
		_, row := l.open(func(*fsm.CeremonyRequest) {})
		row.Approvals = other.Approvals
		return row
	}},
	{"another recipient", func(l *liar) *fsm.Ceremony {
		o, row := l.open(func(o *fsm.CeremonyRequest) { l.receives(o, l.honest[1]) })
		return l.swapped(row, o, func() { l.receivesItself(o) })
	}},
	{"another key of the recipient", func(l *liar) *fsm.Ceremony {
		o, row := l.open(func(*fsm.CeremonyRequest) {})
		return l.swapped(row, o, func() { l.receivesItself(o) })
	}},
	{"a recipient's entry that another key signed", func(l *liar) *fsm.Ceremony {
		// Operators approved this without looking. It is refused all the same.
		_, row := l.open(func(o *fsm.CeremonyRequest) {
			entry, err := fsm.SignStatement(l.stranger, fsm.DomainRecipient, l.entry(o, l.ID, l.Key))
			if err != nil {
				l.T.Fatal(err)
			}
			o.Recipients = []fsm.Signed{entry}
		})
		return row
	}},
	{"what another recipient is to get", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(o *fsm.CeremonyRequest) { l.receives(o, l.honest[1]) })
		return row
	}},
	{"a recipient of another key than the caller's", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(o *fsm.CeremonyRequest) { l.recipient(o, l.ID, l.stranger) })
		return row
	}},
	{"an Open that its opener did not sign", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(o *fsm.CeremonyRequest) {
			id, key := l.honest[1].NodeKey()
			o.Opener = dkek.Holder{Node: id, Fingerprint: dkek.Fingerprint(fingerprintOf(l.T, key))}
		})
		return row
	}},
	{"a later expiry", func(l *liar) *fsm.Ceremony {
		o, row := l.open(func(*fsm.CeremonyRequest) {})
		return l.swapped(row, o, func() { o.Expires += time.Hour.Milliseconds() })
	}},
	{"a ceremony that has expired", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(o *fsm.CeremonyRequest) { o.Expires = time.Now().Add(-time.Minute).UnixMilli() })
		row.Expires = time.Now().Add(time.Hour).UnixMilli()
		return row
	}},
	{"a ceremony that is closed", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(*fsm.CeremonyRequest) {})
		row.Outcome, row.Closed, row.ClosedAt = fsm.OutcomeDenied, row.Opened, row.Time
		return row
	}},
	{"another sharing", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(o *fsm.CeremonyRequest) { o.Source.Hash[0] ^= 1 })
		return row
	}},
	{"another incarnation", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(o *fsm.CeremonyRequest) { o.Incarnation++ })
		return row
	}},
	{"another cluster", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(o *fsm.CeremonyRequest) { o.Cluster[0] ^= 1 })
		return row
	}},
	{"the approval of a provision for a reshare that it did not name", func(l *liar) *fsm.Ceremony {
		_, provision := l.open(func(*fsm.CeremonyRequest) {})
		_, row := l.open(func(o *fsm.CeremonyRequest) {
			source, _ := l.genuine.ProvenSharing()
			plan := source.Plan
			plan.Epoch, plan.Attempt, plan.Dealers, plan.Previous, plan.KCV = plan.Epoch+1, 1, plan.Holders[:plan.Threshold], source.Hash, source.KCV
			o.Kind, o.Plan, o.Cites = fsm.CeremonyReshare, &plan, &fsm.Cite{Ceremony: provision.ID, Hash: provision.Hash}
			l.allReceive(o)
		})
		row.Approvals, row.Cited = nil, true
		l.cited = append(l.cited, provision)
		return row
	}},
	{"shares in an approved export of a key", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(o *fsm.CeremonyRequest) {
			o.Kind, o.Source = fsm.CeremonyKeyExport, fsm.SharingRef{}
			o.Export = &fsm.KeyExport{Name: "k", N: 1, Type: hsm.ECDSAP256}
		})
		return row
	}},
	{"shares in an approved change of operators", func(l *liar) *fsm.Ceremony {
		_, row := l.open(func(o *fsm.CeremonyRequest) {
			cluster, _ := l.genuine.Cluster()
			o.Kind = fsm.CeremonyOperatorChange
			o.Proposal = &fsm.Proposal{Operators: cluster.Operators.Operators, Approvals: cluster.Operators.Approvals, Policy: cluster.Policy}
		})
		return row
	}},
}

// ownSet returns the operator set that the liar wants: the honest operators and its own one,
// with one approval needed.
func (l *liar) ownSet() fsm.OperatorSet {
	cluster, _ := l.genuine.Cluster()
	set := cluster.Operators
	set.Number++
	set.Approvals = 1
	set.Operators = append(slices.Clone(set.Operators), fsm.Operator{Name: "stranger", Public: spki(l.T, l.stranger)})
	slices.SortFunc(set.Operators, func(a, b fsm.Operator) int {
		x, y := a.Fingerprint(), b.Fingerprint()
		return slices.Compare(x[:], y[:])
	})
	return set
}

// entry returns the entry of a recipient, with a key that the liar has made.
func (l *liar) entry(o *fsm.CeremonyRequest, id dkek.NodeID, key ed25519.PrivateKey) *fsm.RecipientStatement {
	l.T.Helper()
	fresh, err := dkek.NewRecipientKey(dkek.HybridSuite())
	if err != nil {
		l.T.Fatal(err)
	}
	epoch, attempt := o.Source.Epoch, o.Source.Attempt
	if o.Plan != nil {
		epoch, attempt = o.Plan.Epoch, o.Plan.Attempt
	}
	return &fsm.RecipientStatement{
		Cluster: o.Cluster, Incarnation: o.Incarnation, Ceremony: o.Ceremony, Epoch: epoch, Attempt: attempt,
		Node:   dkek.Holder{Node: id, Fingerprint: dkek.Fingerprint(fingerprintOf(l.T, key))},
		Public: spki(l.T, key), DeviceKind: "soft", DeviceSerial: "forged", Key: fresh.Public(),
	}
}

// receives names a node as the recipient, with the entry that the node itself would make.
func (l *liar) receives(o *fsm.CeremonyRequest, n *proctest.Node) {
	id, key := n.NodeKey()
	l.recipient(o, id, key)
}

func (l *liar) receivesItself(o *fsm.CeremonyRequest) { l.recipient(o, l.ID, l.Key) }

// allReceive names the holders of the plan as recipients, with the entries that they would
// make.
func (l *liar) allReceive(o *fsm.CeremonyRequest) {
	l.T.Helper()
	keys := map[dkek.NodeID]ed25519.PrivateKey{l.ID: l.Key}
	for _, n := range l.honest {
		id, key := n.NodeKey()
		keys[id] = key
	}
	var entries []fsm.Signed
	for _, h := range o.Plan.Holders {
		l.recipient(o, h.Node, keys[h.Node])
		entries = append(entries, o.Recipients...)
	}
	o.Recipients = entries
}

func (l *liar) recipient(o *fsm.CeremonyRequest, id dkek.NodeID, key ed25519.PrivateKey) {
	l.T.Helper()
	entry, err := fsm.SignStatement(key, fsm.DomainRecipient, l.entry(o, id, key))
	if err != nil {
		l.T.Fatal(err)
	}
	o.Recipients = []fsm.Signed{entry}
}

// open returns a provision of the liar's own device. It is opened and approved as it should be,
// except for what change does before it is signed.
func (l *liar) open(change func(*fsm.CeremonyRequest)) (*fsm.CeremonyRequest, *fsm.Ceremony) {
	l.T.Helper()
	cluster, _ := l.genuine.Cluster()
	source, _ := l.genuine.ProvenSharing()
	o := &fsm.CeremonyRequest{
		Format: fsm.CeremonyRequestFormat, Cluster: cluster.ID, Incarnation: cluster.Incarnation, Kind: fsm.CeremonyProvision, Reason: "a new device",
		Opener:  dkek.Holder{Node: l.ID, Fingerprint: l.Fingerprint()},
		Expires: time.Now().Add(time.Hour).UnixMilli(), Govern: cluster.Operators.Ref(), Source: source.Ref(),
	}
	rand.Read(o.Ceremony[:])
	l.receivesItself(o)
	change(o)
	l.opened++
	row := &fsm.Ceremony{
		ID: o.Ceremony, Kind: o.Kind, Opener: o.Opener.Node, Opened: l.genuine.Index() + l.opened, Time: l.genuine.Time(),
		Approved: l.genuine.Index() + l.opened,
	}
	for _, h := range source.Plan.Holders {
		row.Holders = append(row.Holders, h.Node)
	}
	l.fill(row, o)
	row.Approvals = []fsm.Approval{l.approval(l.alice, row.Open), l.approval(l.bob, row.Open)}
	return o, row
}

// fill puts a ceremony request, signed by the liar, into its row.
func (l *liar) fill(row *fsm.Ceremony, o *fsm.CeremonyRequest) {
	l.T.Helper()
	signed, err := fsm.SignCeremonyRequest(l.Key, o)
	if err != nil {
		l.T.Fatal(err)
	}
	row.Open, row.Signature, row.Hash, row.Expires, row.Recipients = signed.Open, signed.Signature, fsm.HashCeremonyRequest(signed.Open), o.Expires, nil
	for _, entry := range o.Recipients {
		var s fsm.RecipientStatement
		if err := entry.DecodeUnverified(&s); err != nil {
			l.T.Fatal(err)
		}
		row.Recipients = append(row.Recipients, s.Node.Node)
	}
}

// swapped changes a ceremony request after it was approved.
func (l *liar) swapped(row *fsm.Ceremony, o *fsm.CeremonyRequest, change func()) *fsm.Ceremony {
	change()
	l.fill(row, o)
	return row
}

func (l *liar) approval(by ed25519.PrivateKey, open []byte) fsm.Approval {
	l.T.Helper()
	signature, err := fsm.SignMessage(by, fsm.DomainApproval, open)
	if err != nil {
		l.T.Fatal(err)
	}
	return fsm.Approval{Operator: dkek.Fingerprint(fingerprintOf(l.T, by)), Signature: signature}
}

// forgedCeremonies gives the honest nodes a state with all forgeries, and asks them for their
// shares. One ceremony in the state is genuine, to show that holders do release shares.
func (l *liar) forgedCeremonies() {
	l.T.Helper()
	state := &forgedState{machine: l.state()}
	cluster, _ := state.machine.State().Cluster()
	before := cluster.Operators
	cluster.Operators = l.ownSet()
	_, change := l.open(func(o *fsm.CeremonyRequest) {
		o.Kind, o.Source, o.Recipients = fsm.CeremonyOperatorChange, fsm.SharingRef{}, nil
		o.Proposal = &fsm.Proposal{Operators: cluster.Operators.Operators, Approvals: 1}
	})
	state.governs = []*fsm.OperatorSetRecord{{
		Number: cluster.Operators.Number, Previous: before.Digest(), Digest: cluster.Operators.Digest(), Set: cluster.Operators, Policy: cluster.Policy,
		Open: change.Open, Approvals: []fsm.Approval{l.approval(l.stranger, change.Open)},
	}}
	rows := make([]*fsm.Ceremony, len(forgeries))
	for i, f := range forgeries {
		rows[i] = f.forge(l)
	}
	_, genuine := l.open(func(*fsm.CeremonyRequest) {})
	l.approved = genuine.ID
	state.ceremonies = slices.Concat(rows, l.cited, []*fsm.Ceremony{genuine})
	l.install(state)
	for i, f := range forgeries {
		given, _ := l.shares(rows[i].ID)
		if given > 0 {
			l.T.Errorf("%s: %d shares left honest holders", f.name, given)
		}
	}
	l.releases(genuine.ID)
}
