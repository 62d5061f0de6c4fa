package clustercmd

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
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// nodectl cluster diagnose queries every node that it can find, and reports what prevents the cluster from working.
//
// Start with [FindCauses]. A prober collects the nodes' responses, and an examination then derives findings from them
// without further requests. Diagnosis changes nothing and needs no quorum. Because a node may be malicious, the
// command limits the number of addresses that responses can add and the length of each finding.

// Cause is a finding together with the node that it concerns. Node is empty if the finding concerns no single node.
type Cause struct {
	devicecmd.Finding
	Node string `json:"node,omitempty"`
	// Availability reports on which members keys work. The command sets it in its first finding only.
	Availability *api.Availability `json:"availability,omitempty"`

	awaitsApprovals bool      // the finding is merely that a ceremony needs more approvals
	warningCause    api.Cause // the cause of the node's warning that the finding relays, if any
}

// clusterDiagnose returns the command nodectl cluster diagnose.
func clusterDiagnose(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "diagnose", Short: "check every node, and show what is wrong and how to fix it", Args: cobra.NoArgs,
		Long: `Checks every node, and reports what is wrong, on which node, and how to fix it. The
output begins with whether keys work. An interrupted plan is listed first, followed by
the other problems, worst first. If something is broken, its likely consequences are
grouped below it, and the weaknesses of the configuration are only counted; -o wide
shows everything.

The command contacts the addresses in --addr (which may list several local sockets),
those in the cluster file, and those that the nodes report. It needs no quorum, and
one responding node is enough. If you have no key, for example on a node's socket,
the other nodes report only their basic health, such as whether they are sealed.

The command changes nothing. It exits with 1 if something is broken, and with 0 if
there are only warnings.`,
		Example: `  nodectl cluster diagnose
  nodectl --addr unix:/run/keycustodian/socket cluster diagnose
  nodectl cluster diagnose -o json`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			prober, err := newProber(ctx, a, a.LoadKey)
			if err != nil {
				return err
			}
			done := a.StartProgress("checking every node")
			prober.probeAll(ctx)
			done()
			// If --timeout has expired, diagnose from the responses that arrived in time.
			if err := ctx.Err(); err != nil && !errors.Is(err, context.DeadlineExceeded) {
				return err
			}
			if err := prober.sshAgentErr(); err != nil {
				return err
			}
			causes := diagnose(prober.cluster, prober.probes) // never empty
			causes[0].Availability = findAvailability(prober.cluster, prober.probes)
			return printCauses(a, causes)
		},
	}
}

// FindCauses returns the findings of nodectl cluster diagnose to a caller that has already loaded its key.
// Unlike the command, it fails if ctx expires.
func FindCauses(ctx context.Context, a *cli.App, key crypto.Signer) ([]Cause, error) {
	prober, err := newProber(ctx, a, func(context.Context) (crypto.Signer, error) { return key, nil })
	if err != nil {
		return nil, err
	}
	prober.probeAll(ctx)
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if err := prober.sshAgentErr(); err != nil {
		return nil, err
	}
	return diagnose(prober.cluster, prober.probes), nil
}

// printCauses prints the findings. It returns an error if printing fails or any verdict is "broken".
func printCauses(a *cli.App, causes []Cause) error {
	err := a.PrintResult(causes, func(w io.Writer) {
		if len(causes) > 0 {
			printAvailability(w, causes[0].Availability)
		}
		if cli.IsBrief(w) {
			printGrouped(w, forText(causes))
		} else {
			printFindings(w, forText(causes))
		}
	})
	if err != nil {
		return err
	}
	verdicts := make([]devicecmd.Verdict, len(causes))
	for i, c := range causes {
		verdicts[i] = c.Verdict
	}
	return devicecmd.ErrorIfBroken(verdicts)
}

// forText returns a copy of causes in which audit sinks precede the failures that they can cause, and weaknesses
// of the seal secret have a remedy.
func forText(causes []Cause) []Cause {
	var first, rest []Cause
	for _, c := range causes {
		c.Fix = cmp.Or(c.Fix, sealSecretFix(c.warningCause))
		isSink := c.Check == string(api.TopicAudit)
		if !isSink && (rest != nil || c.Check == "node" || c.Check == "shares") {
			rest = append(rest, c)
		} else {
			first = append(first, c)
		}
	}
	return append(first, rest...)
}

// examination holds the nodes' responses and the findings derived from them. A finding consists of a verdict (broken,
// warning, unchecked or OK), a description and advice. Each find method is one check, and appends to causes.
//
// A probe is the result of querying one address. It contains the node's status, which is that node's view of the whole
// cluster. If the caller may not read the status, the probe contains only the node's health, a short public summary.
type examination struct {
	probes     []*NodeProbe // nodes that are in the cluster or returned no status
	outsiders  []*NodeProbe // nodes that are in another cluster or in none
	bestStatus *api.Status  // the most reliable status in probes, or nil if there is none
	members    []memberInfo // sorted by name
	causes     []Cause
}

// memberInfo combines a member's own response with what the other members report about it.
type memberInfo struct {
	api.Member
	probe        *NodeProbe   // nil if the member did not respond
	failure      probeFailure // why the member did not respond
	reachedBy    []string     // names of the members that can reach this one
	notReachedBy []string     // names of the members that cannot
	// silentSeconds is the time since any member in notReachedBy last had a response from this one, or unknownSeconds.
	silentSeconds float64
}

const unknownSeconds = -1

// diagnose derives the findings from the probes and sorts them by severity. If the cluster ID is empty, it examines
// the cluster of the most reliable status.
func diagnose(cluster string, probes []*NodeProbe) []Cause {
	e := &examination{}
	e.classifyProbes(cluster, probes)

	// After a restore, the members that were declared lost may still run as a second cluster. They are fenced (refuse
	// all work) once they learn of the restore, and until then may have a quorum of their own: a split brain. Stop in
	// either case, because advice that suits one of the clusters could destroy the other's keys.
	fenced := e.findSecondCluster()
	splitBrain := e.findSplitBrain()
	if splitBrain || fenced {
		return e.causes
	}

	// The order matters: some checks omit what an earlier check has already explained.
	for _, check := range []func(){
		e.findMoved, e.findMissingStatus, e.findRestored, e.findHostLog, e.findHighLatency, e.findQuorum, e.findHeld,
		e.findLostShares, e.findPendingRemovals, e.findUnresponsive, e.findNonMembers, e.findPartitions, e.findSealed,
		e.findDisks, e.findDevices, e.findUnready, e.findIsolated, e.findLagging, e.findDiverged, e.findShareShortage,
		e.findRestartProblems, e.findVersions, e.findCeremonies, e.findProtections, e.findNodeWarnings,
		e.findUnwipedBuilds,
	} {
		check()
	}

	severity := []devicecmd.Verdict{
		devicecmd.VerdictBroken, devicecmd.VerdictWarning, devicecmd.VerdictUnchecked, devicecmd.VerdictOK,
	}
	slices.SortStableFunc(e.causes, func(x, y Cause) int {
		return cmp.Compare(slices.Index(severity, x.Verdict), slices.Index(severity, y.Verdict))
	})
	if len(e.causes) == 0 || e.causes[0].Verdict != devicecmd.VerdictBroken {
		responding := e.memberNames(func(p *memberInfo) bool { return p.probe != nil })
		e.report(devicecmd.VerdictOK, noNode, "cluster",
			fmt.Sprintf("%d of %d members respond, and the cluster has a quorum", len(responding), len(e.members)), "")
	}

	// A plan that stopped partway comes first, because following the advice for other findings could invalidate it.
	isStoppedPlan := func(c Cause) bool { return c.Check == safety.ProtectionLabel(api.ProtectionPlans) }
	if i := slices.IndexFunc(e.causes, isStoppedPlan); i > 0 {
		return slices.Concat(e.causes[i:i+1], e.causes[:i], e.causes[i+1:])
	}
	return e.causes
}

// embeddedAdvice adapts advice that assumes the systemd service of nodectl run to nodes that are embedded in a host
// program.
var embeddedAdvice = strings.NewReplacer(
	atSocket, "nodectl --addr unix:SOCKET ",
	"systemctl status keycustodian", "check that its host program is running",
	"systemctl restart keycustodian", "restart its host program",
	"for details, run journalctl -u keycustodian", "for details, see the log of its host program",
	"logs the cause: journalctl -u keycustodian", "logs the cause in the log of its host program",
)

// noNode is the node name in a finding that concerns no single node.
const noNode = ""

// report records a finding: what describes the problem, and fix, which may be empty, is the advice.
func (e *examination) report(verdict devicecmd.Verdict, node, check, what, fix string) {
	const maxLen = 2000 // in characters, so that a node's text cannot bury the other findings
	// A node's text may advise running the diagnosis, which the user is already doing.
	what = strings.ReplaceAll(what, ": "+hints.For(cause.Undiagnosed), "")
	if status := cmp.Or(e.bestStatus, selectBestStatus(e.outsiders)); status != nil && status.Node.Embedded {
		fix = embeddedAdvice.Replace(fix)
	}
	e.causes = append(e.causes, Cause{Node: node, Finding: devicecmd.Finding{
		Check: check, Verdict: verdict, What: fmt.Sprintf("%.*s", maxLen, what), Fix: fmt.Sprintf("%.*s", maxLen, fix),
	}})
}

// classifyProbes initialises e. It separates the cluster's nodes from outsiders, selects the most reliable status,
// and matches each member with its response, preferring a status to a health response.
func (e *examination) classifyProbes(cluster string, probes []*NodeProbe) {
	if best := selectBestStatus(probes); cluster == "" && best != nil {
		cluster = best.Cluster.ID
	}
	for _, probe := range probes {
		if probe.isOutside(cluster) {
			e.outsiders = append(e.outsiders, probe)
		} else {
			e.probes = append(e.probes, probe)
		}
	}

	e.bestStatus = selectBestStatus(e.probes)
	for _, m := range e.knownMembers() {
		member := memberInfo{Member: m, silentSeconds: unknownSeconds}
		for _, probe := range e.probes {
			needsStatus := member.probe == nil || member.probe.status == nil
			if probe.matches(m) && needsStatus && probe.responded() {
				member.probe = probe
			}
		}
		if member.probe == nil {
			member.failure = e.explainNoResponse(m)
		}
		e.members = append(e.members, member)
	}
	for i := range e.members {
		e.members[i].recordReachability(e.members)
	}
}

// selectBestStatus returns the most reliable status, or nil if no node returned one.
func selectBestStatus(probes []*NodeProbe) (best *api.Status) {
	for _, probe := range probes {
		if probe.status != nil && (best == nil || isBetterStatus(probe.status, best)) {
			best = probe.status
		}
	}
	return best
}

// isBetterStatus reports whether x is more reliable than y. It prefers a node that has a quorum, then one that knows
// the members, and then one that has applied more log entries.
func isBetterStatus(x, y *api.Status) bool {
	if x.Quorum != y.Quorum {
		return x.Quorum
	}
	return len(x.Members) > 0 && (len(y.Members) == 0 || x.Node.Applied > y.Node.Applied)
}

// knownMembers returns the members in e.bestStatus. If there are none, it falls back to those in the cluster file.
// That file does not record who votes, so each of its members counts as a voter.
func (e *examination) knownMembers() []api.Member {
	if e.bestStatus != nil && len(e.bestStatus.Members) > 0 {
		return e.bestStatus.Members
	}
	var members []api.Member
	for _, probe := range e.probes {
		if probe.ID != "" {
			members = append(members, api.Member{ID: probe.ID, Name: probe.Name,
				Address: probe.Address, APIAddress: probe.Address, Suffrage: "voter"})
		}
	}
	slices.SortFunc(members, func(x, y api.Member) int { return strings.Compare(x.Name, y.Name) })
	return slices.CompactFunc(members, func(x, y api.Member) bool { return x.ID == y.ID })
}

// recordReachability records which of the other members can reach p, according to their statuses.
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
				isShortest := p.silentSeconds == unknownSeconds || m.SilentSeconds < p.silentSeconds
				if m.SilentSeconds > 0 && isShortest {
					p.silentSeconds = m.SilentSeconds
				}
			}
		}
	}
}

// hasStatus reports whether the member returned a status that includes its node ID. If so, p.probe.status is not nil.
func (p *memberInfo) hasStatus() bool {
	return p.probe != nil && p.probe.status != nil && p.probe.status.Node.ID != ""
}

// participates reports whether the member can take part in Raft. The evidence depends on the member's response:
//
//   - Health only: the member is not held, and either is not sealed or is reached by another member.
//   - A status: the status includes the member's node ID, and the member is not held.
//   - None: another member reaches it.
func (p *memberInfo) participates() bool {
	if p.probe != nil && p.probe.health != nil {
		isRunning := p.probe.health.State != api.StateSealed || len(p.reachedBy) > 0
		return isRunning && p.probe.health.Cause != api.CauseHeld
	}
	if p.hasStatus() {
		return p.probe.status.Node.Cause != api.CauseHeld
	}
	return p.probe == nil && len(p.reachedBy) > 0
}

// isDown reports whether the member is known to be stopped or hung. Being unreachable is not enough: such a member
// may still be running, and may have a quorum with others. A failure has a conclusion only if its symptom, such as a
// refused connection, shows that the node is not working.
func (p *memberInfo) isDown() bool {
	return p.probe == nil && len(p.reachedBy) == 0 && p.failure.conclusion != ""
}

// memberNames returns the names of the members that satisfy match.
func (e *examination) memberNames(match func(member *memberInfo) bool) []string {
	var names []string
	for i := range e.members {
		if match(&e.members[i]) {
			names = append(names, e.members[i].Name)
		}
	}
	return names
}
