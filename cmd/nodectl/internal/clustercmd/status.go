package clustercmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/dkekcmd"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// clusterStatus returns the "cluster status" command. The status includes the protections: the node's assessments of
// the cluster's safeguards, such as its backups.
func clusterStatus(a *cli.App) *cobra.Command {
	var wait bool
	c := &cobra.Command{
		Use: "status", Short: "show whether keys work, the cluster's problems, and which failures it tolerates",
		Args: cobra.NoArgs,
		Example: `  nodectl cluster status
  nodectl cluster status -o json
  nodectl cluster status --wait --timeout 2m`,
		Long: `Shows the cluster as one node sees it. The output begins with whether keys work,
followed by any problems, the escrow, which failures the cluster tolerates, the backups
and the members. Details of the keys, the DKEK, the devices and the protections appear
only if they need attention. While a member or a device does not work, it shows only the
urgent problems and the members, and leaves the rest to nodectl cluster diagnose. -o wide
shows everything. The command exits with 0 even without a quorum.

With --wait, the command retries until a node has a quorum and is up to date, which
is useful in a script that has just started the nodes. It exits with 3 if --timeout
expires first. It does not wait for devices.`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			s, err := a.Connect(ctx)
			if err != nil {
				return err
			}
			defer s.RefreshAndClose(ctx)

			s.PrintsStatus = true
			var st api.Status
			if wait {
				st, err = awaitStatus(ctx, s)
			} else {
				err = s.Call(ctx, api.ClusterStatus, nil, &st)
			}
			if err != nil {
				return err
			}

			st.Node.SettingDigests = nil // this output gets shared, and a digest can confirm a guessed secret

			// The nodes cannot tell by themselves that all of their clocks are stale.
			if behind := time.Since(st.Node.Time); a.Output != "json" && !st.Node.Time.IsZero() && behind > time.Hour {
				a.Infof("warning: %s's clock is %s behind this machine's: see docs/repair/repair-start.md#correct-a-clock",
					st.Node.Name, words.Duration(behind.Round(time.Minute)))
			}

			var onlyCopies []string
			if a.Output != "json" && st.Cluster.Incarnation > 1 { // the cluster has been restored
				onlyCopies = onlyCopyWarnings(ctx, s, st)
			}

			return a.PrintResult(st, func(w io.Writer) { printStatusText(w, st, onlyCopies) })
		},
	}
	c.Flags().BoolVar(&wait, "wait", false, "wait until the node has a quorum and has caught up")
	return c
}

// printStatusText writes the status for people. onlyCopies is the result of onlyCopyWarnings.
func printStatusText(w io.Writer, st api.Status, onlyCopies []string) {
	problems := listProblems(st, onlyCopies)
	if cli.IsBrief(w) && hasOutage(st) {
		printOutage(w, st, problems)
		return
	}
	printAvailability(w, st.Availability)
	printProblems(w, problems)
	if cli.IsBrief(w) {
		printBriefStatus(w, st)
		return
	}
	// Print the node's own key separately, because the keys in the member table came from the leader.
	if st.Node.Fingerprint != "" {
		cli.Row(w, "own key", st.Node.Fingerprint+" of "+st.Node.Name)
	}
	printStatus(w, st)
	printProtections(w, st.Protections)
}

// onlyCopyWarnings returns a warning for each device that may hold the only copy of a key. For example, a key that
// was created after a backup is missing from the restored state, but remains in a device as a quarantined object
// (the API's Aside field). Devices that do not respond promptly are skipped.
func onlyCopyWarnings(ctx context.Context, s *cli.Session, st api.Status) (warnings []string) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	for _, m := range st.Members {
		if !m.Reachable || m.SilentSeconds != 0 || m.State == "sealed" { // SilentSeconds is 0 if m is responsive
			continue
		}
		d, err := s.DeviceInfo(ctx, api.DeviceQuery{Node: m.ID})
		if text := cli.OnlyCopyWarning(m.Name, d.Aside); err == nil && text != "" {
			warnings = append(warnings, "on "+m.Name+": "+text)
		}
	}
	return warnings
}

// describeOffsite describes the newest off-site backup.
func describeOffsite(o *api.Offsite) string {
	switch {
	case o.At.IsZero() && o.StoredBy != "":
		return "none usable: " + o.StoredBy + " downloaded to a member's machine, or before an upgrade that lets " +
			"the nodes check that; " + safety.DescribeLoss(o)
	case o.At.IsZero() && len(o.Fetchers) > 0:
		return "none usable from the fetcher " + o.Fetchers[0].Name + "; " + safety.DescribeLoss(o)
	case o.At.IsZero():
		return "none known; " + safety.DescribeLoss(o)
	}
	return words.Time(o.At) + " stored by " + o.StoredBy + "; " + safety.DescribeLoss(o)
}

// printStatus writes the cluster summary, followed by the member and device tables if the node knows any members.
func printStatus(w io.Writer, st api.Status) {
	cli.Row(w, "cluster", st.Cluster.ID+" "+st.Cluster.Name)
	cli.Row(w, "answered by", st.Node.Name+", "+cli.FormatNodeState(st.Node.State, st.Node.Missing))
	cli.Row(w, "quorum", describeQuorum(st))
	cli.Row(w, "leader", describeLeader(st))

	// stateRow prints a row whose value comes from the replicated state.
	stateRow := func(name, value string) {
		if len(st.Members) == 0 && st.DKEK.State == "unknown" { // the node has not read the state yet
			value = "not known"
		}
		cli.Row(w, name, value)
	}
	stateRow("command version", describeCommandVersion(st))
	printAvailableUpgrade(w, st)
	stateRow("operators", fmt.Sprintf("%d of %d must approve", st.Approvals, st.Operators))
	stateRow("keys", describeKeys(st))
	dkekcmd.PrintDKEK(w, st.DKEK)
	stateRow("can still be lost", describeTolerance(st))
	if safety.WorksAlone(&st) {
		printSoleOperatorTolerance(w, st)
	}
	printRestore(w, st)
	printBackups(w, st)
	printDrills(w, st.Drills)
	printOpenCeremonies(w, st)
	printUnknownProtections(w, st)

	if len(st.Members) == 0 {
		return
	}
	fmt.Fprintln(w)
	printMembers(w, st.Members)
	fmt.Fprintln(w)
	devicecmd.PrintDevices(w, st.Devices)
}

func describeQuorum(st api.Status) string {
	switch {
	case st.Quorum:
		return "yes"
	case st.StateAgeSeconds < 0: // the node has never had contact with a quorum
		return "NO: changes are refused"
	}
	age := time.Duration(math.Round(st.StateAgeSeconds)) * time.Second
	return "NO: changes are refused, last heard " + words.Duration(age) + " ago"
}

func printAvailableUpgrade(w io.Writer, st api.Status) {
	if st.UpgradeTo > 0 {
		cli.Row(w, "  not enabled", fmt.Sprintf("version %d, which all members read: "+
			"nodectl cluster upgrade enables its features", st.UpgradeTo))
	}
}

func printOpenCeremonies(w io.Writer, st api.Status) {
	for _, c := range st.Ceremonies {
		cli.Row(w, "open ceremony",
			fmt.Sprintf("%s %s, %d of %s", c.ID, c.Kind, len(c.Approvals), words.Count(c.Needed, "approval")))
	}
}

// describeKeys counts the keys, and their versions by condition.
func describeKeys(st api.Status) string {
	keys := fmt.Sprintf(
		"%d, %s, %d pending deletion, %d on fewer devices than wanted, %d that only one device can hold",
		st.Keys.Keys, words.Count(st.Keys.Versions, "version"), st.Keys.Pending, st.Keys.Short, st.Keys.OneHome)
	if st.Keys.OnDemand > 0 {
		keys += fmt.Sprintf(", %d loaded on demand", st.Keys.OnDemand)
	}
	if st.Keys.Older > 0 {
		keys += fmt.Sprintf(", %d older than the DKEK", st.Keys.Older)
	}
	return keys
}

// describeTolerance lists the further losses that the cluster can survive.
func describeTolerance(st api.Status) string {
	approvers := ""
	if n := st.CanLose.Approvers; n != nil {
		approvers = ", " + words.Count(*n, "approver's key", "approvers' keys")
	}
	return fmt.Sprintf("%s (%s, %s), %s%s",
		words.Count(st.CanLose.Nodes, "node"), words.Count(st.CanLose.Voters, "voter"),
		words.Count(st.CanLose.Shares, "share"),
		words.Count(st.CanLose.Operators, "operator's key", "operators' keys"), approvers)
}

// describeLeader returns the leader's name, with a remark if the cluster cannot accept changes through that leader.
func describeLeader(st api.Status) string {
	// Embedded nodes may use their host programs' Raft log, whose leader can be a server that runs no node.
	if st.HostLog != nil && slices.Contains(st.HostLog.WithoutCustodian, st.HostLog.Leader) {
		return st.HostLog.Leader + ", which has no custodian in this cluster"
	}
	leader := "none known"
	for _, m := range st.Members {
		if m.ID == st.Leader {
			leader = m.Name
		}
	}
	if !st.Quorum && leader != "none known" {
		return "was " + leader
	}
	return leader
}

// printRestore prints whether a blank device could be provisioned now, which the API calls a restore.
func printRestore(w io.Writer, st api.Status) {
	verdict := "can be replaced"
	if !st.Restore.Possible {
		verdict = "CANNOT BE REPLACED: " + st.Restore.Why
	}
	cli.Row(w, "a dead device", verdict)
	if needed := st.Restore.Needed; needed > 0 {
		holders := cmp.Or(strings.Join(st.Restore.Holders, ", "), "no node")
		cli.Row(w, "  needs", fmt.Sprintf("%s (available on %s) and the approval of %s",
			words.Count(needed, "share"), holders, words.Count(st.Restore.Approvals, "operator")))
	}
}

// printBackups prints how current the backups are.
func printBackups(w io.Writer, st api.Status) {
	if st.Backup != nil {
		row := words.Time(st.Backup.At) + " by " + st.Backup.By
		// A backup is outdated once a member has joined, or after a change that requires a new backup,
		// such as the creation of the DKEK.
		if laterMembers, laterChanges := st.Backup.Lacks, st.Backup.Before; len(laterMembers)+len(laterChanges) > 0 {
			row += ", OUTDATED"
		}
		if st.Backup.Unconfirmed {
			row += ", sent but not confirmed"
		}
		cli.Row(w, "newest backup", row)
	} else {
		cli.Row(w, "newest backup", "none known")
	}
	if gap := st.BackupGap; gap != nil && !gap.AtLeast { // omit a count that is only a lower bound
		cli.Row(w, "  in no backup", words.Count(gap.Versions, "key version"))
	}
	if st.Offsite != nil {
		cli.Row(w, "off-site", describeOffsite(st.Offsite))
	}
}

// printUnknownProtections lists the protections that the node cannot evaluate.
// Failed protections are already included in st.Warnings.
func printUnknownProtections(w io.Writer, st api.Status) {
	if !st.Quorum {
		cli.Row(w, "unknown", "the protections: the state of this node may be outdated")
		return
	}
	for _, row := range st.Protections {
		if row.State == api.ProtectionUnknown {
			cli.Row(w, "unknown", safety.ProtectionLabel(row.Name)+": "+row.Text)
		}
	}
}

func printProtections(w io.Writer, rows []api.Protection) {
	fmt.Fprintln(w)
	cli.Header(w, "PROTECTION", "STATE", "FOUND")
	for _, row := range rows {
		cli.Row(w, safety.ProtectionLabel(row.Name), row.State, row.Text)
	}
}

// printDrills prints the last successful drill and the drill schedule, if the node reports them.
func printDrills(w io.Writer, d *api.Drills) {
	if d == nil {
		return
	}
	last := "none known"
	if d.Last != nil {
		last = fmt.Sprintf("%s at %s, epoch %d: %s", words.Time(d.Last.At), d.Last.Node, d.Last.Epoch, d.Last.Detail)
	}
	cli.Row(w, "last good drill", last)
	if d.EverySeconds > 0 {
		cli.Row(w, "  scheduled", fmt.Sprintf("every %s, at %s",
			words.Duration(time.Duration(d.EverySeconds)*time.Second), strings.Join(d.Nodes, " or ")))
	}
}

// canRaiseVersion reports whether a member or this program supports a higher command version than the cluster's.
func canRaiseVersion(st api.Status) bool {
	supportsMore := func(m api.Member) bool { return m.ReadsTo > st.CommandVersion }
	return st.CommandVersion < fsm.CommandVersion || slices.ContainsFunc(st.Members, supportsMore)
}

// describeCommandVersion formats the cluster's command version, which determines the formats that it may write.
// If a higher version cannot be enabled yet, it names the members that must be upgraded first.
func describeCommandVersion(st api.Status) string {
	row := fmt.Sprint(st.CommandVersion)
	switch {
	case len(st.Members) == 0: // the node is in no cluster
		return row
	case st.CommandVersion < fsm.MinLiveVersion: // listProblems names the members that block the raise
		return fmt.Sprintf("%s, raised to %d automatically once every member supports that", row, fsm.MinLiveVersion)
	case st.UpgradeTo > 0 || !canRaiseVersion(st): // printAvailableUpgrade has its own row
		return row
	}
	var behind []string
	for _, m := range st.Members {
		if m.ReadsTo <= st.CommandVersion { // ReadsTo is the highest version that m supports
			behind = append(behind, m.Name)
		}
	}
	if len(behind) == 0 {
		return row + "; to raise it, run nodectl cluster upgrade"
	}
	return row + "; to raise it, upgrade " + strings.Join(behind, ", ") + ", and then run nodectl cluster upgrade"
}
