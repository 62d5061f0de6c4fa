// Package diagnose asks all nodes, and finds out what keeps a cluster from working.
package diagnose

import (
	"cmp"
	"context"
	"crypto"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
)

// Cause is a finding, and the node that it is about. The node is empty if it is about the whole
// cluster.
type Cause struct {
	localdevice.Finding
	Node string `json:"node,omitempty"`

	awaitsApprovals bool
}

func Command(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "diagnose", Short: "ask every node, and show what is wrong and what fixes it", Args: cobra.NoArgs,
		Long: `Asks every node that it can find: at the addresses of --addr, which may be several
sockets of this machine, at those of the cluster file, and at those that the
answering nodes know. It needs no quorum, and one node that answers is enough.
From the answers, and from the nodes that do not answer, it concludes what is
wrong, at which node, and what fixes it. A plan that stopped half way comes first,
and then the worst.

Changes nothing. Exits 1 if something is broken, and 0 if there are only warnings.
Without a key, as on a node's socket, the other nodes only say whether they are
sealed.`,
		Example: `  nodectl cluster diagnose
  nodectl --addr unix:/run/keycustodian/socket cluster diagnose
  nodectl cluster diagnose -o json`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			r, err := newRound(ctx, a, a.LoadKey)
			if err != nil {
				return err
			}
			done := a.StartProgress("asking every node")
			r.askAll(ctx)
			done()
			if err := ctx.Err(); err != nil && !errors.Is(err, context.DeadlineExceeded) { // after --timeout the answers that came in time count
				return err
			}
			if err := r.unsigned(); err != nil {
				return err
			}
			return showCauses(a, diagnose(r.cluster, r.heard))
		},
	}
}

// FindCauses is nodectl cluster diagnose for a caller that has read its key already.
func FindCauses(ctx context.Context, a *cli.App, key crypto.Signer) ([]Cause, error) {
	r, err := newRound(ctx, a, func(context.Context) (crypto.Signer, error) { return key, nil })
	if err != nil {
		return nil, err
	}
	r.askAll(ctx)
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if err := r.unsigned(); err != nil {
		return nil, err
	}
	return diagnose(r.cluster, r.heard), nil
}

func showCauses(a *cli.App, causes []Cause) error {
	err := a.PrintResult(causes, func(w io.Writer) {
		cli.Header(w, "VERDICT", "NODE", "CHECK", "FOUND")
		for _, c := range causes {
			cli.Row(w, c.Verdict, c.Node, c.Check, c.What)
			if c.Fix != "" {
				fmt.Fprintf(w, "\t\t\tmend: %s\n", api.OneLine(c.Fix))
			}
		}
	})
	if err != nil {
		return err
	}
	verdicts := make([]localdevice.Verdict, len(causes))
	for i, c := range causes {
		verdicts[i] = c.Verdict
	}
	return localdevice.ErrorIfBroken(verdicts)
}

// examination holds the nodes' answers, and the causes that follow from them.
type examination struct {
	heard   []*NodeProbe // in the cluster, or without an answer
	outside []*NodeProbe // in no cluster, or in another one
	best    *api.Status  // the status that knows most; nil without any
	members []subject    // by name
	causes  []Cause
}

// subject is a member, with its own answer and what others say about it.
type subject struct {
	api.Member
	self    *NodeProbe // nil: it did not answer
	silence silence    // why it did not answer
	seen    []string   // names of the other nodes that it answers
	not     []string   // names of those that it does not answer
	mute    float64    // the shortest time, in seconds, for which one of these has not heard it; -1: none ever has
}

// diagnose concludes from the answers what is wrong. An empty cluster ID stands for the cluster
// of the status that knows most.
func diagnose(cluster string, heard []*NodeProbe) []Cause {
	e := &examination{}
	e.gather(cluster, heard)
	fenced := e.findSecondCluster()
	if e.findSplit() || fenced { // any other advice would fit one of the clusters, and could destroy the other's keys
		return e.causes
	}
	for _, look := range []func(){
		e.findMoved, e.findUntold, e.findRestored, e.findHostLog, e.findFar, e.findQuorum, e.findLost, e.findAbsent, e.findSilent,
		e.findStrange, e.findCuts, e.findSealed, e.findDisks, e.findDevices, e.findUnready,
		e.findAlone, e.findLate, e.findDiffering, e.findRestore, e.findVersions, e.findCeremonies, e.findProtections, e.findSaid,
	} {
		look()
	}
	severity := []localdevice.Verdict{localdevice.VerdictBroken, localdevice.VerdictWarning, localdevice.VerdictUnchecked, localdevice.VerdictOK}
	slices.SortStableFunc(e.causes, func(x, y Cause) int {
		return cmp.Compare(slices.Index(severity, x.Verdict), slices.Index(severity, y.Verdict))
	})
	if len(e.causes) == 0 || e.causes[0].Verdict != localdevice.VerdictBroken {
		answer := e.names(func(p *subject) bool { return p.self != nil })
		e.found(localdevice.VerdictOK, "", "cluster", fmt.Sprintf("%d of %d members answer here, and they have a quorum", len(answer), len(e.members)), "")
	}
	// A stopped plan comes first, because the advice for other findings could make it invalid.
	if i := slices.IndexFunc(e.causes, func(c Cause) bool { return c.Check == safety.ProtectionLabel(api.ProtectionPlans) }); i > 0 {
		return slices.Concat(e.causes[i:i+1], e.causes[:i], e.causes[i+1:])
	}
	return e.causes
}

// ofProgram replaces what is so only for the service of nodectl run, if the nodes run inside another
// program.
var ofProgram = strings.NewReplacer(
	atSocket, "nodectl --addr unix:SOCKET ",
	"systemctl status keycustodian", "see whether its program runs",
	"systemctl restart keycustodian", "restart its program",
	"its log has more: journalctl -u keycustodian", "the log of its program has more",
	"its log says why: journalctl -u keycustodian", "the log of its program says why",
)

func (e *examination) found(v localdevice.Verdict, node, check, what, fix string) {
	const most = 2000 // characters: a node's text must not hide the other findings
	what = strings.ReplaceAll(what, hints.SeeDiagnosis, "")
	if status := cmp.Or(e.best, bestOf(e.outside)); status != nil && status.Node.Embedded {
		fix = ofProgram.Replace(fix)
	}
	e.causes = append(e.causes, Cause{Node: node, Finding: localdevice.Finding{
		Check: check, Verdict: v, What: fmt.Sprintf("%.*s", most, what), Fix: fmt.Sprintf("%.*s", most, fix),
	}})
}

// gather finds the status that knows most, and each member's own answer.
func (e *examination) gather(cluster string, heard []*NodeProbe) {
	if best := bestOf(heard); cluster == "" && best != nil {
		cluster = best.Cluster.ID
	}
	for _, w := range heard {
		if w.outside(cluster) {
			e.outside = append(e.outside, w)
		} else {
			e.heard = append(e.heard, w)
		}
	}
	e.best = bestOf(e.heard)
	for _, m := range e.known() {
		p := subject{Member: m, mute: -1}
		for _, w := range e.heard {
			if w.is(m) && (p.self == nil || p.self.status == nil) && (w.status != nil || w.health != nil) {
				p.self = w
			}
		}
		if p.self == nil {
			p.silence = e.silenceOf(m)
		}
		e.members = append(e.members, p)
	}
	for i := range e.members {
		e.members[i].ask(e.members)
	}
}

// bestOf returns the status that knows most.
func bestOf(heard []*NodeProbe) (best *api.Status) {
	for _, w := range heard {
		if w.status != nil && (best == nil || knowsMore(w.status, best)) {
			best = w.status
		}
	}
	return best
}

func knowsMore(x, y *api.Status) bool {
	if x.Quorum != y.Quorum {
		return x.Quorum
	}
	return len(x.Members) > 0 && (len(y.Members) == 0 || x.Node.Applied > y.Node.Applied)
}

// known returns the members in the best status. Without one it returns those in the cluster
// file, which does not say who has a vote.
func (e *examination) known() []api.Member {
	if e.best != nil && len(e.best.Members) > 0 {
		return e.best.Members
	}
	var members []api.Member
	for _, w := range e.heard {
		if w.ID != "" {
			members = append(members, api.Member{ID: w.ID, Name: w.Name, Address: w.Address, APIAddress: w.Address, Suffrage: "voter"})
		}
	}
	slices.SortFunc(members, func(x, y api.Member) int { return strings.Compare(x.Name, y.Name) })
	return slices.CompactFunc(members, func(x, y api.Member) bool { return x.ID == y.ID })
}

// ask finds out which other nodes a member answers.
func (p *subject) ask(others []subject) {
	for _, other := range others {
		if other.ID == p.ID || !other.speaks() {
			continue
		}
		for _, m := range other.self.status.Members {
			switch {
			case m.ID != p.ID:
			case m.Reachable:
				p.seen = append(p.seen, other.Name)
			default:
				p.not = append(p.not, other.Name)
				if m.SilentSeconds > 0 && (p.mute < 0 || m.SilentSeconds < p.mute) {
					p.mute = m.SilentSeconds
				}
			}
		}
	}
}

// speaks reports whether a member has given its status as a member of the cluster.
func (p *subject) speaks() bool {
	return p.self != nil && p.self.status != nil && p.self.status.Node.ID != ""
}

// takesPart reports whether a member can vote, by its own word or by another's.
func (p *subject) takesPart() bool {
	if p.self != nil && p.self.health != nil {
		return p.self.health.State != api.StateSealed || len(p.seen) > 0
	}
	return p.speaks() || p.self == nil && len(p.seen) > 0
}

// down reports whether a member is known not to run. A member that nobody reaches may still
// run, and have a quorum with others.
func (p *subject) down() bool { return p.self == nil && len(p.seen) == 0 && p.silence.means != "" }

// names returns the names of the members for which so returns true.
func (e *examination) names(so func(p *subject) bool) []string {
	var names []string
	for i := range e.members {
		if so(&e.members[i]) {
			names = append(names, e.members[i].Name)
		}
	}
	return names
}
