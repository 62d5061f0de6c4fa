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
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// clusterStatus returns the "cluster status" command. The status includes the protections: the node's assessments of
// the cluster's safeguards, such as its backups.
//
// Scripts parse the table, so some texts differ between a pipe and a terminal. A [cli.Cell] holds both forms, and its
// For method selects one. A form that is not set is empty.
func clusterStatus(a *cli.App) *cobra.Command {
	var wait bool
	c := &cobra.Command{
		Use: "status", Short: "show whether keys work, the cluster's problems, and which failures it tolerates",
		Args: cobra.NoArgs,
		Example: `  nodectl cluster status
  nodectl cluster status -o json
  nodectl cluster status --wait --timeout 2m`,
		Long: `Shows the cluster as one node sees it. On a terminal, the output begins with whether
keys work, followed by any problems, the escrow, which failures the cluster tolerates,
the backups and the members. Details of the keys, the DKEK, the devices and the
protections appear only if they need attention; -o wide shows everything. The command
exits with 0 even without a quorum.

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
			if a.Output != "json" && st.Cluster.Incarnation > 1 { // the cluster has been recovered or restored
				onlyCopies = onlyCopyWarnings(ctx, s, st)
			}

			return a.PrintResult(st, func(w io.Writer) {
				if cli.IsScreen(w) {
					printSummary(w, st, onlyCopies)
					st.Warnings = nil // already printed
				} else {
					st.Warnings = append(onlyCopies, st.Warnings...)
					for _, row := range st.Protections {
						if row.Recommendation != "" {
							a.Infof("warning: %s", row.Recommendation) // on stderr, because scripts parse the table
						}
					}
				}
				// Print the node's own key separately, because the keys in the member table came from the leader.
				if a.Output == "wide" && st.Node.Fingerprint != "" {
					cli.Row(w, "own key", st.Node.Fingerprint+" of "+st.Node.Name)
				}
				// On a terminal, printStatus includes this text in the table instead.
				if text := (cli.Cell{Pipe: describeOffsite(st.Offsite)}).For(w); text != "" {
					a.Infof("off-site backup: %s", text) // on stderr, because scripts parse the table
				}
				if cli.IsBrief(w) && hasCurrentState(st) {
					printBriefStatus(w, st)
					return
				}
				printStatus(w, st)
				if a.Output == "wide" {
					printProtections(w, st.Protections)
				}
			})
		},
	}
	c.Flags().BoolVar(&wait, "wait", false, "wait until the node has a quorum and has caught up")
	return c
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
		if text := cli.OnlyCopyWarning(m.Name, d.Aside, st.Cluster.Incarnation); err == nil && text != "" {
			warnings = append(warnings, "on "+m.Name+": "+text)
		}
	}
	return warnings
}

// describeOffsite describes the newest off-site backup. It returns "" if o is nil, which means that the node runs an
// older release that does not report off-site backups.
func describeOffsite(o *api.Offsite) string {
	switch {
	case o == nil:
		return ""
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

	quorum := "yes"
	if !st.Quorum {
		quorum = "NO: changes are refused"
		if st.StateAgeSeconds >= 0 { // -1 means that the node has never had contact with a quorum
			age := time.Duration(math.Round(st.StateAgeSeconds)) * time.Second
			quorum += ", last heard " + words.Duration(age) + " ago"
		}
	}
	cli.Row(w, "quorum", quorum)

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
	stateRow("keys", describeKeys(w, st))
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
	for _, warning := range st.Warnings {
		cli.Row(w, "warning", cli.ResolveManualPaths(warning))
	}

	if len(st.Members) == 0 {
		return
	}
	fmt.Fprintln(w)
	printMembers(w, st.Members)
	fmt.Fprintln(w)
	devicecmd.PrintDevices(w, st.Devices)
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
func describeKeys(w io.Writer, st api.Status) string {
	oneDevice := cli.Cell{Pipe: "with no second home", Terminal: "that only one device can hold"}.For(w)
	keys := fmt.Sprintf("%d, %s, %d pending deletion, %d on fewer devices than wanted, %d %s",
		st.Keys.Keys, words.Count(st.Keys.Versions, "version"),
		st.Keys.Pending, st.Keys.Short, st.Keys.OneHome, oneDevice)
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

// printRestore prints whether a blank device could be provisioned now, which the status calls a restore.
func printRestore(w io.Writer, st api.Status) {
	restore := cli.Cell{Pipe: "works now", Terminal: "can be replaced"}
	if why := st.Restore.Why; !st.Restore.Possible {
		restore = cli.Cell{Pipe: "WOULD NOT WORK: " + why, Terminal: "CANNOT BE REPLACED: " + why}
	}
	cli.Row(w, cli.Cell{Pipe: "a restore", Terminal: "a dead device"}, restore)
	if needed := st.Restore.Needed; needed > 0 {
		holders, operators := strings.Join(st.Restore.Holders, ", "), words.Count(st.Restore.Approvals, "operator")
		cli.Row(w, "  needs", cli.Cell{
			Pipe: fmt.Sprintf("%d of %s, and %s",
				needed, cmp.Or(holders, "the holders, of whom none answers"), operators),
			Terminal: fmt.Sprintf("%s (available on %s) and the approval of %s",
				words.Count(needed, "share"), cmp.Or(holders, "no node"), operators),
		})
	}
}

// printBackups prints how current the backups are.
func printBackups(w io.Writer, st api.Status) {
	if st.Backup != nil {
		row := words.Time(st.Backup.At) + " by " + st.Backup.By
		// A backup is outdated once a member has joined, because that member cannot restore it, or after a change
		// that requires a new backup, such as the creation of the DKEK.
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
	if text := (cli.Cell{Terminal: describeOffsite(st.Offsite)}).For(w); text != "" {
		cli.Row(w, "off-site", text)
	}
}

// printUnknownProtections lists the protections that the node cannot evaluate.
// Failed protections are already included in st.Warnings.
func printUnknownProtections(w io.Writer, st api.Status) {
	switch {
	case st.Protections == nil:
		cli.Row(w, "unknown", "the protections: this node runs a release before 0.5.0")
	case !st.Quorum:
		cli.Row(w, "unknown", "the protections: the state of this node may be outdated")
	default:
		for _, row := range st.Protections {
			if row.State == api.ProtectionUnknown {
				cli.Row(w, "unknown", safety.ProtectionLabel(row.Name)+": "+row.Text)
			}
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

// describeCommandVersion formats the cluster's command version, which determines the formats that it may write.
// If some members support a higher version that cannot be enabled yet, it lists them and the members that lag behind.
func describeCommandVersion(st api.Status) string {
	row, upgraded, behind := fmt.Sprint(st.CommandVersion), []string{}, []string{}
	for _, m := range st.Members {
		if m.ReadsTo > st.CommandVersion { // ReadsTo is the highest version that m supports
			upgraded = append(upgraded, fmt.Sprintf("%s to %d", m.Name, m.ReadsTo))
		} else {
			behind = append(behind, m.Name)
		}
	}
	members := strings.Join(upgraded, ", ")
	if len(behind) > 0 {
		members += "; still to upgrade: " + strings.Join(behind, ", ")
	}

	switch {
	case len(upgraded) == 0 || st.UpgradeTo > 0: // printStatus reports an available upgrade in a separate row
		return row
	case st.CommandVersion >= fsm.MinLiveVersion: // an operator must enable any higher version
		return row + ", can be raised when all read more: " + members
	}
	return row + ", raised when all read more: " + members
}
