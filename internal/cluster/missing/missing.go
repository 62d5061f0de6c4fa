// Package missing determines what a state of a cluster is missing, according to the evidence at hand.
//
// A later state does not always contain an earlier one. A recovery, restore, resume or rebuild discards changes, and
// those can include new keys and revocations. Every command that adopts, merges or discards a state therefore calls
// [Find], instead of comparing log positions or times.
//
// One member can forge a backup, and the other evidence is not signed either. Find therefore changes nothing. It
// describes each difference, with the commands by which the operators can repeat the change.
//
// People paste the commands unchecked, so each one must only protect, must run, and must rest on later evidence. Any
// other change is only described:
//
//   - A command adds a missing key version, disables something, or takes access away. A deleted version is only
//     disabled, because applications may have used it since the repair.
//   - It names only what the cluster has after the preceding commands. A version returns only once its key has its rule
//     and its clients again.
//   - Only the cluster's own last state yields commands. A backup from before an earlier repair cannot show whether a
//     change was lost or reversed on purpose, so its warnings recur for as long as the file is retained.
//
// If several backups differ about one subject, only the newest difference is named. An adopted symmetric version is
// recognised only by its name and number.
package missing

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// Evidence lists the records with which [Find] compares a state. Every field is optional.
type Evidence struct {
	// Backups are the paths of backup files, which may belong to any cluster.
	Backups []string
	// BackupDirs are directories. Find reads the backups in them that precede the state in its incarnation, and each
	// member's last one in each incarnation. It ignores those of clusters that no rebuild connects with the state or
	// with one of Backups. A successor's backup only yields [Outdated], unless [State.Restore] is set.
	BackupDirs []string
	// OtherDirs are like BackupDirs, but are not meant for backups, so files in unknown formats are not reported.
	OtherDirs []string

	ClusterFile *ClusterFile // the user's file for the state's cluster
	Escrows     []Escrow     // the user's escrow files for that cluster, and for those connected with it by rebuilds
	Node        NodeRecords
}

// A ClusterFile is the content of a user's cluster file.
type ClusterFile struct {
	Cluster   api.Cluster
	Operators fsm.OperatorSet // zero if the file pins no operators
}

// An Escrow describes an escrow file.
type Escrow struct {
	Path string
	KCV  dkek.KCV // check value of the file's DKEK
	Time int64    // creation time, in Unix milliseconds
}

// NodeRecords are a surviving node's own records of changes that came after the state.
type NodeRecords struct {
	PreviousState  *fsm.View          // the state that the node had last, if it is still readable
	RemovedClients []*fsm.Client      // the state's clients that were removed
	ClientRows     [][]byte           // the last known rows of clients, encoded by [fsm.Client.Encode]
	Devices        []fsm.FormerDevice // devices whose DKEK or loss the state does not record
}

// nodeRecordsName refers to [NodeRecords] in messages.
const nodeRecordsName = "this node's records"

// A Kind classifies a [Difference]. The kinds are declared in the order in which their commands must be run: a key
// can be imported only after its rule has been set. An old version is withdrawn only after the newer ones have
// returned, so that its key is usable in between.
type Kind int

const (
	Unreadable  Kind = iota // a file could not be compared
	Outdated                // there is a later state, which the user may prefer
	Operators               // a signed change of the operators or the policy
	Access                  // access was taken away from a client, token, member or device
	KeyAccess               // a key was restricted to some clients, or by an approval rule
	KeyVersions             // live key versions
	Withdrawal              // a key version was disabled or deleted
	DKEK                    // a newer DKEK
)

// A Difference is something that the evidence has and the state does not.
type Difference struct {
	Kind     Kind
	Source   string   // the path of the file that has it, or a description of other evidence
	Text     string   // a description for the user, on one line, which names Source
	Commands []string // the shell commands that repeat the change, if they obey the package's rules
}

// suggest returns a clause for the end of a description. It offers commands that must not be pasted unchecked, and
// condition specifies what to check first.
func suggest(condition string, commands ...string) string {
	if len(commands) == 0 {
		return ""
	}
	return "; " + condition + ", run " + strings.Join(commands, " && ")
}

// A Report lists differences, sorted by their kinds.
type Report []Difference

// maxPerKind is the number of differences of one kind that a [Report] describes. It only counts the others.
const maxPerKind = 100

// Texts returns the descriptions of the differences. That of a newer DKEK comes first, because it concerns every key.
func (r Report) Texts() (texts []string) {
	for _, d := range r {
		if d.Kind == DKEK {
			texts = slices.Insert(texts, 0, d.Text)
		} else {
			texts = append(texts, d.Text)
		}
	}
	return texts
}

// Commands returns the commands that repeat all the changes, in the order in which to run them.
func (r Report) Commands() (commands []string) {
	for _, d := range r {
		commands = append(commands, d.Commands...)
	}
	return commands
}

// CommandLines returns the lines with which a program ends its output: a heading, and then commands. It returns nil
// if there are no commands.
func CommandLines(commands []string) []string {
	if len(commands) == 0 {
		return nil
	}
	lines := []string{"to repeat the missing changes, run these commands when the cluster is running. " +
		"Skip any change that you reversed on purpose, or that you do not recognise: one member can forge a backup"}
	for _, command := range commands {
		lines = append(lines, "  "+api.OneLine(command))
	}
	return lines
}

// Find returns what the evidence has and state does not: live key versions, a newer DKEK, signed changes of the
// operators or the policy, and anything that took access away from a client, token, member, device or key.
//
// In an earlier backup of the same incarnation, Find searches only for key versions, and ignores any damage. For other
// backups it cannot tell a discarded change from one that was later reversed on purpose, and reports both, but
// without commands. A file that cannot be read, also because ctx is done, is reported as [Unreadable].
func Find(ctx context.Context, state State, evidence Evidence) Report {
	c := newComparison(state)
	for _, escrow := range evidence.Escrows {
		c.dkeks = append(c.dkeks, dkekRecord{source: escrow.Path, kcv: escrow.KCV, time: escrow.Time})
	}
	// The commands for keys must not name anybody whom other evidence removes, so the backups come last.
	if evidence.ClusterFile != nil {
		c.compareClusterFile(evidence.ClusterFile)
	}
	c.compareNodeRecords(evidence.Node)
	files, related := c.collectBackups(evidence)
	// Later states must be compared first, and the node may have lagged behind the member that wrote a backup.
	switch previous := evidence.Node.PreviousState; {
	case previous == nil:
		c.compareBackups(ctx, files, related)
	case slices.ContainsFunc(files, func(file backupFile) bool { return file.follows(previous) }):
		c.compareBackups(ctx, files, related)
		c.comparePreviousState(previous)
	default:
		c.comparePreviousState(previous)
		c.compareBackups(ctx, files, related)
	}
	c.addVersionsUnderOtherDKEKs()
	c.findNewerDKEK()

	for kind, count := range c.counts {
		if count > maxPerKind {
			c.report = append(c.report, Difference{Kind: kind, Text: fmt.Sprintf("%s of this kind cannot be listed: "+
				"after you have repeated the listed changes, nodectl key import-backup lists the next ones",
				words.Count(count-maxPerKind, "more difference"))})
		}
	}
	slices.SortStableFunc(c.report, func(a, b Difference) int { return int(a.Kind - b.Kind) })
	return c.report
}

// A comparison accumulates the result of one call of [Find].
type comparison struct {
	state   State
	cluster *fsm.Cluster // the state's

	report   Report
	counts   map[Kind]int    // the number of differences, including those that are not in report
	subjects map[string]bool // the subjects that have been reported, and whether that was with commands

	lastPosition     []uint64           // the highest incarnation and log index in the cluster's own evidence
	reportedVersions map[versionID]bool // the missing key versions that have been reported
	underOtherDKEK   []fileVersions     // missing versions that have yet to be found under the state's DKEK
	dkeks            []dkekRecord

	// These describe the cluster after the procedure and the commands that have been reported so far.
	operators fsm.OperatorSet
	absent    map[dkek.Fingerprint]bool // the state's clients that it no longer has
}

func newComparison(state State) *comparison {
	cluster, _ := state.View.Cluster()
	c := &comparison{
		state: state, cluster: cluster,
		counts: map[Kind]int{}, subjects: map[string]bool{}, reportedVersions: map[versionID]bool{},
		operators: state.Operators, absent: map[dkek.Fingerprint]bool{},
	}
	for client := range state.View.Clients() {
		c.absent[client.Fingerprint] = state.OmitsClient(client)
	}
	return c
}

// add reports a difference, unless other evidence has already shown one with the same subject and d adds no commands.
func (c *comparison) add(subject string, d Difference) {
	if hadCommands, isReported := c.subjects[subject]; hadCommands || (isReported && d.Commands == nil) {
		return
	}
	c.counts[d.Kind]++
	isListed := c.counts[d.Kind] <= maxPerKind
	c.subjects[subject] = isListed && d.Commands != nil
	if isListed {
		d.Text = api.OneLine(d.Text)
		c.report = append(c.report, d)
	}
}

// addChange is like add, for a change that src records. The commands are only suggested unless src is later than
// the state and all other evidence. addChange returns true if the report has commands for the subject.
func (c *comparison) addChange(kind Kind, subject string, src source, text string, commands ...string) bool {
	if !src.isLatest() {
		text, commands = text+"; that may have been reversed on purpose"+suggest("if not", commands...), nil
	}
	c.add(subject, Difference{Kind: kind, Source: src.name, Text: text, Commands: commands})
	return c.subjects[subject]
}

// command returns the command line "nodectl verb operands... flags...". The flags must already be quoted.
func command(verb string, operands []string, flags ...string) string {
	var quoted []string
	for _, operand := range operands {
		quoted = append(quoted, words.ShellQuote(operand))
	}
	// A name in a forged backup must not be parsed as a flag.
	if slices.ContainsFunc(operands, func(operand string) bool { return strings.HasPrefix(operand, "-") }) {
		return strings.Join(slices.Concat([]string{"nodectl", verb}, flags, []string{"--"}, quoted), " ")
	}
	return strings.Join(slices.Concat([]string{"nodectl", verb}, quoted, flags), " ")
}

// flag returns a flag with its quoted value.
func flag(name, value string) string { return name + " " + words.ShellQuote(value) }
