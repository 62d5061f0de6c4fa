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
			r, err := newProber(ctx, a, a.LoadKey)
			if err != nil {
				return err
			}
			done := a.StartProgress("asking every node")
			r.probeAll(ctx)
			done()
			if err := ctx.Err(); err != nil && !errors.Is(err, context.DeadlineExceeded) { // after --timeout the answers that came in time count
				return err
			}
			if err := r.sshAgentErr(); err != nil {
				return err
			}
			return printCauses(a, diagnose(r.cluster, r.probes))
		},
	}
}

// FindCauses is nodectl cluster diagnose for a caller that has read its key already.
func FindCauses(ctx context.Context, a *cli.App, key crypto.Signer) ([]Cause, error) {
	r, err := newProber(ctx, a, func(context.Context) (crypto.Signer, error) { return key, nil })
	if err != nil {
		return nil, err
	}
	r.probeAll(ctx)
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if err := r.sshAgentErr(); err != nil {
		return nil, err
	}
	return diagnose(r.cluster, r.probes), nil
}

func printCauses(a *cli.App, causes []Cause) error {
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
	probes    []*NodeProbe // in the cluster, or without an answer
	outsiders []*NodeProbe // in no cluster, or in another one
	best      *api.Status  // the status that knows most; nil without any
	members   []memberInfo // by name
	causes    []Cause
}

// memberInfo is a member, with its own answer and what others say about it.
type memberInfo struct {
	api.Member
	probe         *NodeProbe   // nil: it did not answer
	failure       probeFailure // why it did not answer
	reachedBy     []string     // names of the other nodes that it answers
	notReachedBy  []string     // names of those that it does not answer
	silentSeconds float64      // the shortest time, in seconds, for which one of these has not heard it; -1: none ever has
}

// diagnose concludes from the answers what is wrong. An empty cluster ID stands for the cluster
// of the status that knows most.
func diagnose(cluster string, probes []*NodeProbe) []Cause {
	e := &examination{}
	e.classifyProbes(cluster, probes)
	fenced := e.findSecondCluster()
	if e.findSplitBrain() || fenced { // any other advice would fit one of the clusters, and could destroy the other's keys
		return e.causes
	}
	for _, check := range []func(){
		e.findMoved, e.findMissingStatus, e.findRestored, e.findHostLog, e.findHighLatency, e.findQuorum, e.findLostShares, e.findPendingRemovals, e.findUnresponsive,
		e.findNonMembers, e.findPartitions, e.findSealed, e.findDisks, e.findDevices, e.findUnready,
		e.findIsolated, e.findLagging, e.findDiverged, e.findShareShortage, e.findVersions, e.findCeremonies, e.findProtections, e.findNodeWarnings,
	} {
		check()
	}
	severity := []localdevice.Verdict{localdevice.VerdictBroken, localdevice.VerdictWarning, localdevice.VerdictUnchecked, localdevice.VerdictOK}
	slices.SortStableFunc(e.causes, func(x, y Cause) int {
		return cmp.Compare(slices.Index(severity, x.Verdict), slices.Index(severity, y.Verdict))
	})
	if len(e.causes) == 0 || e.causes[0].Verdict != localdevice.VerdictBroken {
		responding := e.names(func(p *memberInfo) bool { return p.probe != nil })
		e.report(localdevice.VerdictOK, "", "cluster", fmt.Sprintf("%d of %d members answer here, and they have a quorum", len(responding), len(e.members)), "")
	}
	// A stopped plan comes first, because the advice for other findings could make it invalid.
	if i := slices.IndexFunc(e.causes, func(c Cause) bool { return c.Check == safety.ProtectionLabel(api.ProtectionPlans) }); i > 0 {
		return slices.Concat(e.causes[i:i+1], e.causes[:i], e.causes[i+1:])
	}
	return e.causes
}

// embeddedAdvice replaces what is so only for the service of nodectl run, if the nodes run inside another
// program.
var embeddedAdvice = strings.NewReplacer(
	atSocket, "nodectl --addr unix:SOCKET ",
	"systemctl status keycustodian", "see whether its program runs",
	"systemctl restart keycustodian", "restart its program",
	"its log has more: journalctl -u keycustodian", "the log of its program has more",
	"its log says why: journalctl -u keycustodian", "the log of its program says why",
)

func (e *examination) report(v localdevice.Verdict, node, check, what, fix string) {
	const maxLen = 2000 // characters: a node's text must not hide the other findings
	what = strings.ReplaceAll(what, hints.SeeDiagnosis, "")
	if status := cmp.Or(e.best, bestStatus(e.outsiders)); status != nil && status.Node.Embedded {
		fix = embeddedAdvice.Replace(fix)
	}
	e.causes = append(e.causes, Cause{Node: node, Finding: localdevice.Finding{
		Check: check, Verdict: v, What: fmt.Sprintf("%.*s", maxLen, what), Fix: fmt.Sprintf("%.*s", maxLen, fix),
	}})
}

// classifyProbes finds the status that knows most, and each member's own answer.
func (e *examination) classifyProbes(cluster string, probes []*NodeProbe) {
	if best := bestStatus(probes); cluster == "" && best != nil {
		cluster = best.Cluster.ID
	}
	for _, w := range probes {
		if w.isOutside(cluster) {
			e.outsiders = append(e.outsiders, w)
		} else {
			e.probes = append(e.probes, w)
		}
	}
	e.best = bestStatus(e.probes)
	for _, m := range e.knownMembers() {
		p := memberInfo{Member: m, silentSeconds: -1}
		for _, w := range e.probes {
			if w.matches(m) && (p.probe == nil || p.probe.status == nil) && (w.status != nil || w.health != nil) {
				p.probe = w
			}
		}
		if p.probe == nil {
			p.failure = e.explainNoResponse(m)
		}
		e.members = append(e.members, p)
	}
	for i := range e.members {
		e.members[i].recordReachability(e.members)
	}
}

// bestStatus returns the status that knows most.
func bestStatus(probes []*NodeProbe) (best *api.Status) {
	for _, w := range probes {
		if w.status != nil && (best == nil || isBetterStatus(w.status, best)) {
			best = w.status
		}
	}
	return best
}

func isBetterStatus(x, y *api.Status) bool {
	if x.Quorum != y.Quorum {
		return x.Quorum
	}
	return len(x.Members) > 0 && (len(y.Members) == 0 || x.Node.Applied > y.Node.Applied)
}

// knownMembers returns the members in the best status. Without one it returns those in the cluster
// file, which does not say who has a vote.
func (e *examination) knownMembers() []api.Member {
	if e.best != nil && len(e.best.Members) > 0 {
		return e.best.Members
	}
	var members []api.Member
	for _, w := range e.probes {
		if w.ID != "" {
			members = append(members, api.Member{ID: w.ID, Name: w.Name, Address: w.Address, APIAddress: w.Address, Suffrage: "voter"})
		}
	}
	slices.SortFunc(members, func(x, y api.Member) int { return strings.Compare(x.Name, y.Name) })
	return slices.CompactFunc(members, func(x, y api.Member) bool { return x.ID == y.ID })
}

// recordReachability finds out which other nodes a member answers.
func (p *memberInfo) recordReachability(others []memberInfo) {
	for _, other := range others {
		if other.ID == p.ID || !other.hasStatus() {
			continue
		}
		for _, m := range other.probe.status.Members {
			switch {
			case m.ID != p.ID:
			case m.Reachable:
				p.reachedBy = append(p.reachedBy, other.Name)
			default:
				p.notReachedBy = append(p.notReachedBy, other.Name)
				if m.SilentSeconds > 0 && (p.silentSeconds < 0 || m.SilentSeconds < p.silentSeconds) {
					p.silentSeconds = m.SilentSeconds
				}
			}
		}
	}
}

// hasStatus reports whether a member has given its status as a member of the cluster.
func (p *memberInfo) hasStatus() bool {
	return p.probe != nil && p.probe.status != nil && p.probe.status.Node.ID != ""
}

// participates reports whether a member can vote, by its own word or by another's.
func (p *memberInfo) participates() bool {
	if p.probe != nil && p.probe.health != nil {
		return p.probe.health.State != api.StateSealed || len(p.reachedBy) > 0
	}
	return p.hasStatus() || p.probe == nil && len(p.reachedBy) > 0
}

// isDown reports whether a member is known not to run. A member that nobody reaches may still
// run, and have a quorum with others.
func (p *memberInfo) isDown() bool {
	return p.probe == nil && len(p.reachedBy) == 0 && p.failure.conclusion != ""
}

// names returns the names of the members for which so returns true.
func (e *examination) names(match func(p *memberInfo) bool) []string {
	var names []string
	for i := range e.members {
		if match(&e.members[i]) {
			names = append(names, e.members[i].Name)
		}
	}
	return names
}
