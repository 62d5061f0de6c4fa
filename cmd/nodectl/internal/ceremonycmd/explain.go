package ceremonycmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// ReadOpen parses the exact bytes that would be signed. It returns an error unless they are of
// this ceremony, this cluster and the pinned operator set, and name nodes only with the keys
// that the cluster file has for them.
func ReadOpen(ctx context.Context, s *cli.Session, set fsm.OperatorSet, c api.Ceremony) (*fsm.Open, error) {
	o, err := fsm.ParseOpen(c.Open)
	if err != nil {
		return nil, err
	}
	if err := s.Freshen(ctx); err != nil {
		return nil, err
	}
	switch {
	case o.Ceremony.String() != c.ID:
		return nil, fmt.Errorf("the bytes to sign are of ceremony %s, not %.40s", o.Ceremony, c.ID)
	case o.Cluster != set.Cluster:
		return nil, fmt.Errorf("the bytes to sign are of cluster %s, not yours", o.Cluster)
	case o.Govern != set.Ref():
		return nil, fmt.Errorf("it was opened under operator set %d, which is not the set %d that you have pinned", o.Govern.Number, set.Number)
	}
	nodes := holdersOf(o)
	if len(o.Files) > 0 {
		nodes = append(nodes, o.Plan.Dealers...)
	}
	if o.Escrow != nil {
		nodes = append(nodes, o.Escrow.Plan.Dealers...)
	}
	for _, node := range nodes {
		if err := checkHolder(s, node); err != nil {
			return nil, err
		}
	}
	recipients, err := RecipientsOf(o)
	if err != nil {
		return nil, err
	}
	for _, r := range recipients {
		if err := checkHolder(s, r.Node); err != nil {
			return nil, err
		}
	}
	if o.Escrow != nil {
		for _, p := range o.Escrow.Whose() {
			if err := escrow.CheckRecipient(p); err != nil {
				return nil, err
			}
		}
	}
	return o, nil
}

// checkHolder compares a node's key with the one in the cluster file.
func checkHolder(s *cli.Session, h dkek.Holder) error {
	if s.File == nil {
		return nil
	}
	for _, m := range s.File.Cluster.Members {
		if m.ID == h.Node.String() {
			if m.Fingerprint != h.Fingerprint.String() {
				return fmt.Errorf("node %s has the key %s in it, and %s in your cluster file",
					m.Name, cli.Short(h.Fingerprint.String()), cli.Short(m.Fingerprint))
			}
			return nil
		}
	}
	return fmt.Errorf("node %s is no member in your cluster file", h.Node)
}

// holdersOf returns all nodes that would hold a share afterwards.
func holdersOf(o *fsm.Open) []dkek.Holder {
	var holders []dkek.Holder
	if o.Plan != nil {
		holders = append(holders, o.Plan.Holders...)
	}
	if o.Successor != nil {
		holders = append(holders, o.Successor.Holders...)
	}
	return holders
}

// RecipientsOf returns the recipients' statements of an opened ceremony, each checked by [fsm.Open.Recipient].
func RecipientsOf(o *fsm.Open) ([]*fsm.RecipientStatement, error) {
	var list []*fsm.RecipientStatement
	for _, entry := range o.Recipients {
		r := &fsm.RecipientStatement{}
		if err := entry.Peek(r); err != nil {
			return nil, err
		}
		checked, err := o.Recipient(r.Node.Node)
		if err != nil {
			return nil, err
		}
		list = append(list, checked)
	}
	return list, nil
}

// explain describes what would be signed, as read from the Open itself. Everything else is
// marked as unverified: only the node says so.
func explain(ctx context.Context, s *cli.Session, out io.Writer, c api.Ceremony) error {
	o, err := fsm.ParseOpen(c.Open)
	if err != nil {
		return err
	}
	recipients, err := RecipientsOf(o)
	if err != nil {
		return err
	}
	learnMembers(ctx, s, o, recipients)
	var set fsm.OperatorSet
	if o.Proposal != nil || o.Change != nil {
		if set, err = PinnedOperators(ctx, s); err != nil {
			return err
		}
	}
	return s.App.Print(out, func(w io.Writer) { explainRows(ctx, s, w, c, o, recipients, set) })
}

func explainRows(ctx context.Context, s *cli.Session, w io.Writer, c api.Ceremony, o *fsm.Open, recipients []*fsm.RecipientStatement, set fsm.OperatorSet) {
	if o.Use != nil {
		cli.Row(w, "request", summaryOf(o, CallerOf(ctx, s, o.Use.By.String())))
	}
	cli.Row(w, "ceremony", o.Ceremony)
	switch {
	case len(o.Files) > 0 && o.Kind == fsm.CeremonyReshare:
		cli.Row(w, "kind", "reshare: deal new shares of the same DKEK, from share files that come from outside")
		cli.Row(w, "what is dealt", "not what the holders have, but what people type in at the nodes below")
		cli.Row(w, "the normal way", "nodectl dkek reshare without files, while enough holders have their shares")
	case len(o.Files) > 0:
		cli.Row(w, "kind", "create: import an existing DKEK, and put it into every device")
	default:
		cli.Row(w, "kind", purposeOfOpen(o))
	}
	explainRekey(ctx, s, w, o, recipients)
	for _, warning := range c.Warnings {
		cli.Row(w, "WARNING", warning+" (the node's word)")
	}
	if o.Purpose != "" {
		cli.Row(w, "purpose", o.Purpose)
	}
	cli.Row(w, "reason", o.Reason)
	for _, stuck := range c.Waiting {
		cli.Row(w, "waits for", stuck.Node+": "+stuck.Why)
	}
	cli.Row(w, "opened by", nodeName(s, o.Opener.Node))
	cli.Row(w, "expires", cli.When(time.UnixMilli(o.Expires)))
	if o.Source.Epoch > 0 {
		what := "shares of epoch"
		if len(o.Files) > 0 {
			what = "instead of epoch"
		}
		cli.Row(w, what, fmt.Sprintf("%d (KCV %s)", o.Source.Epoch, o.Source.KCV))
	}
	for _, r := range recipients {
		device := "device " + r.DeviceKind + " " + r.DeviceSerial
		if r.DeviceKind == fsm.NoDevice {
			device = "no device: proves nothing"
		}
		what := "shares go to"
		if o.Rewrap != nil {
			device = "in the memory of its host"
		}
		if o.Import != nil && o.Source.Epoch == 0 {
			what = "keys go to"
		}
		cli.Row(w, what, fmt.Sprintf("%s, %s, key %s", nodeName(s, r.Node.Node), device, cli.Short(r.Node.Fingerprint.String())))
	}
	explainHolders(s, w, o)
	for _, m := range newMembersIn(s, o) {
		cli.Row(w, "new member", cli.MemberText(m)+", not accepted yet")
	}
	if o.Proposal != nil {
		explainProposal(w, set, o.Proposal)
		for _, warning := range stranded(ctx, s, o.Proposal.Operators) {
			cli.Row(w, "WARNING", warning)
		}
		for _, row := range leftBy(ctx, s, removedBy(set, o)) {
			cli.Row(w, row[0], row[1]+" (the node's word)")
		}
	}
	explainEscrow(s, w, o.Escrow)
	for _, id := range o.Quorum {
		cli.Row(w, "a share file at", nodeName(s, id))
	}
	if o.Export != nil {
		explainExport(ctx, s, w, o.Export)
	}
	if o.Import != nil {
		explainImport(ctx, s, w, o, recipients[0])
	}
	if o.Use != nil {
		explainUse(ctx, s, w, o.Use)
	}
	if o.Permit != nil {
		explainPermit(ctx, s, w, o.Permit)
	}
	if o.Change != nil {
		explainRule(w, set, o)
	}
	if o.KeyPolicy != nil {
		explainKeyPolicy(ctx, s, w, o.KeyPolicy)
	}
	if o.Kind == fsm.CeremonyDrill {
		cli.Row(w, "blobs to prove", o.Sample)
	}
	cli.Row(w, "state (unverified)", cli.StateOf(c)+" "+c.Detail)
	if c.EndedAt != nil {
		cli.Row(w, "ended (unverified)", cli.When(*c.EndedAt))
	}
	cli.Row(w, "approvals (unverified)", fmt.Sprintf("%d of %d", len(c.Approvals), c.Needed))
	for _, a := range c.Approvals {
		cli.Row(w, "", a.Name+" "+cli.Short(a.Operator)+" "+cli.When(a.At))
	}
	for _, d := range c.Denials {
		cli.Row(w, "denied by (unverified)", strings.TrimSuffix(d.Name+": "+d.Reason, ": "))
	}
}

func explainHolders(s *cli.Session, w io.Writer, o *fsm.Open) {
	if o.Plan != nil {
		cli.Row(w, "new epoch", fmt.Sprintf("%d, any %d of %s", o.Plan.Epoch, o.Plan.Threshold, words.Count(len(o.Plan.Holders), "holder")))
	}
	for i, count := range o.Files {
		cli.Row(w, "share files at", fmt.Sprintf("%s: %d", nodeName(s, o.Plan.Dealers[i].Node), count))
	}
	if len(o.Files) > 0 && o.Plan.KCV != (dkek.KCV{}) {
		cli.Row(w, "KCV must be", o.Plan.KCV)
	} else if len(o.Files) > 0 {
		cli.Row(w, "KCV must be", "anything: compare it at the end")
	}
	if len(o.Files) > 0 {
		cli.Row(w, "origin from then on", fmt.Sprintf("%s: nobody can say who has seen the DKEK", o.Plan.Origin))
	}
	if o.Successor != nil {
		cli.Row(w, "then a reshare",
			fmt.Sprintf("any %d of %s, no further approval", o.Successor.Threshold, words.Count(len(o.Successor.Holders), "holder")))
		if o.Successor.Replaced != (dkek.NodeID{}) {
			cli.Row(w, "  without", nodeName(s, o.Successor.Replaced))
		}
	}
	for _, h := range holdersOf(o) {
		note := ""
		if err := checkHolder(s, h); err != nil {
			note = "  NOT AS IN YOUR CLUSTER FILE"
		}
		cli.Row(w, "  holder", nodeName(s, h.Node)+" "+cli.Short(h.Fingerprint.String())+note)
	}
}

// explainExport shows which key leaves the cluster, and who gets it.
func explainExport(ctx context.Context, s *cli.Session, w io.Writer, e *fsm.KeyExport) {
	cli.Row(w, "key", fmt.Sprintf("%s@%d, %s", e.Name, e.N, e.Type))
	cli.Row(w, "its state (unverified)", stateOfVersion(ctx, s, e))
	if !e.Type.Symmetric() {
		cli.Row(w, "what it signs", "a request for itself in the file, even if it is disabled, to be deleted or not for signing")
	}
	cli.Row(w, "what leaves", "its wrapped key: anybody who also has the DKEK then has the key")
	cli.Row(w, "who fetches it", whoFetches(ctx, s, e))
}

func stateOfVersion(ctx context.Context, s *cli.Session, e *fsm.KeyExport) string {
	var key api.Key
	if err := s.Call(ctx, api.KeyShow, api.KeyQuery{Key: e.Name}, &key); err != nil {
		return "not known: " + err.Error()
	}
	for _, v := range key.Versions {
		if uint64(v.Number) == e.N {
			return VersionText(v)
		}
	}
	return "not known: the node shows no such version"
}

// whoFetches names the one key that may fetch the file: an operator's, by the pinned set, or a
// node's, for the program that the node runs in.
func whoFetches(ctx context.Context, s *cli.Session, e *fsm.KeyExport) string {
	to := e.To.String()
	set, err := PinnedOperators(ctx, s)
	if err != nil {
		return "the key " + to + " alone" // no operators are pinned here, so it has no name
	}
	if operator, ok := set.Find(e.To); ok {
		return "operator " + operator.Name + " alone, " + to
	}
	for _, m := range s.File.Cluster.Members {
		if m.Fingerprint == to {
			return "the program of node " + m.Name + " alone, " + to
		}
	}
	return "NOBODY IN YOUR CLUSTER FILE, " + to
}

// explainProposal shows how the operators and the policy would change.
func explainProposal(w io.Writer, set fsm.OperatorSet, p *fsm.Proposal) {
	cli.Row(w, "approvals needed", fmt.Sprintf("%d, now %d", p.Approvals, set.Approvals))
	next := fsm.OperatorSet{Operators: p.Operators}
	for _, operator := range p.Operators {
		mark := "  stays"
		if _, there := set.Find(operator.Fingerprint()); !there {
			mark = "+ comes"
		}
		cli.Row(w, mark, operator.Name+" "+operator.Fingerprint().String())
	}
	for _, operator := range set.Operators {
		if _, there := next.Find(operator.Fingerprint()); !there {
			cli.Row(w, "- goes", operator.Name+" "+operator.Fingerprint().String())
		}
	}
	cli.Row(w, "policy from then on", policyText(PolicyOf(p.Policy)))
	if p.EndsDualControl {
		cli.Row(w, "WARNING", "it turns dual control off: one operator can then add clients and nodes, and destroy a key at once")
	}
}

func purposeOf(k fsm.CeremonyKind) string {
	switch k {
	case fsm.CeremonyCreate:
		return "create: deal the DKEK and put it into every device"
	case fsm.CeremonyProvision:
		return "provision: put the DKEK into one device"
	case fsm.CeremonyReshare:
		return "reshare: deal new shares of the same DKEK"
	case fsm.CeremonyGovern:
		return "govern: change who approves, or the policy"
	case fsm.CeremonyDrill:
		return "drill: prove shares and blobs on a scratch device"
	case fsm.CeremonyEscrow:
		return "escrow: deal shares of the DKEK to people"
	case fsm.CeremonyExport:
		return "export: write the DKEK into share files, all of which are needed"
	case fsm.CeremonyKeyImport:
		return "key-import: import private keys from outside"
	case fsm.CeremonyKeyExport:
		return "key-export: hand out one wrapped key"
	case fsm.CeremonyKeyUse:
		return "key-use: let one caller do something with a key that needs approvals"
	case fsm.CeremonyKeyRule:
		return "key-rule: change who must approve what is done with a key"
	case fsm.CeremonyKeyPolicy:
		return "key-policy: change who may use a key, or its copies"
	case fsm.CeremonyRewrap:
		return "rewrap: let hosts see the former DKEK and the new one, and wrap every key under the new one"
	case fsm.CeremonyChange:
		return "change: let one caller make one change that dual control guards"
	}
	return k.String()
}

// nodeName returns a node's name in the cluster file, else its ID.
func nodeName(s *cli.Session, id dkek.NodeID) string { return memberNamed(s.Members(), id) }

func memberNamed(members []api.Endpoint, id dkek.NodeID) string {
	for _, m := range members {
		if m.ID == id.String() {
			return m.Name
		}
	}
	return id.String()
}

// PinnedOperators returns the operator set that the caller has pinned, after the signed govern records
// since. It believes only their signatures, not the node.
func PinnedOperators(ctx context.Context, s *cli.Session) (fsm.OperatorSet, error) {
	if s.File == nil || s.File.Operators == nil {
		return fsm.OperatorSet{}, cli.Hint("give the cluster file of an operator with NODECTL_CLUSTER or --cluster",
			errors.New("no operator set is pinned here"))
	}
	pinned, err := setFromWire(s.File.Cluster.ID, *s.File.Operators)
	if err != nil {
		return pinned, fmt.Errorf("cluster file: %w", err)
	}
	var chain api.GovernChain
	if err := s.Call(ctx, api.OperatorChain, api.ChainQuery{After: pinned.Number}, &chain); err != nil {
		return pinned, err
	}
	next, err := followChain(pinned, chain)
	if err != nil {
		return pinned, cli.Hint("do not trust this cluster's answers: compare with the other operators", err)
	}
	if next.Number != pinned.Number {
		wire := SetToWire(next)
		s.File.Operators = &wire
		if err := s.File.Write(s.App.ClusterPath()); err != nil {
			return next, err
		}
		s.App.Say("%s: pinned set %d, %d of %d must approve", whatChanged(pinned, next), next.Number, next.Approvals, len(next.Operators))
	}
	return next, nil
}

// whatChanged says what is new in a set. A change of policy makes a new set too, with the same
// operators.
func whatChanged(before, after fsm.OperatorSet) string {
	same := func(a, b fsm.Operator) bool { return a.Name == b.Name && a.Fingerprint() == b.Fingerprint() }
	switch {
	case !slices.EqualFunc(before.Operators, after.Operators, same):
		return "the operators have changed"
	case before.Approvals != after.Approvals:
		return "the approvals that are needed have changed"
	}
	return "the policy has changed, the operators have not"
}

// VersionText describes a version's state, and the nodes that it is about.
func VersionText(v api.KeyVersion) string {
	text := v.State
	if v.Mark != "" {
		text += " with the mark " + v.Mark
	}
	if v.DeleteAt != nil {
		text += " at " + cli.When(*v.DeleteAt)
	}
	if v.Deleted != nil {
		text += fmt.Sprintf(", deleted by %v", v.Deleted)
	} else if v.DeleteAt != nil {
		text += ", not known by whom"
	}
	if len(v.Awaiting) > 0 {
		text += ", not confirmed by " + strings.Join(v.Awaiting, ", ")
	}
	switch {
	case v.State == api.VersionDestroyedExcept:
		text += " " + strings.Join(v.Except, ", ")
	case len(v.Except) > 0:
		text += ", waived for " + strings.Join(v.Except, ", ")
	}
	if len(v.HeldBy) > 0 {
		text += ", on " + strings.Join(v.HeldBy, ", ")
	} else if !v.Gone() {
		text += ", in no device until it is loaded from its wrapped copy"
	}
	if len(v.Homes) > 0 {
		text += ", can live on " + strings.Join(v.Homes, ", ")
	}
	if v.Imported != "" {
		text += ", imported: made elsewhere, where backups of it may be"
	}
	if v.Certificate != nil {
		text += ", certificate until " + cli.When(v.Certificate.ExpiresAt)
	}
	if v.Older {
		text += ", older than the DKEK"
	}
	if v.Weak != "" && !v.Gone() {
		text += ", weak: " + v.Weak
	}
	return text
}
