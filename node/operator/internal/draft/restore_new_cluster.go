package draft

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file has what a restore does differently if it starts a new cluster. The session then belongs to the new
// cluster. As in a set-up, its cluster file has no ID, and is not written, until the nodes have switched.

// A NewCluster is the part of a [Restore] that describes a new cluster. The fields are documented in package operator.
type NewCluster struct {
	Original string
	People   []api.OperatorKey
	Escrow   []api.EscrowPerson
}

// pinNewCluster pins the nodes and the operators with whom they were set up, unless the caller has done so in an
// earlier run. It sets r.Options.NewCluster.
func (r *restorer) pinNewCluster(ctx context.Context) error {
	if len(r.codes) == 0 || len(r.NewCluster.People) == 0 || len(r.NewCluster.Escrow) == 0 {
		return session.Invalidf("a new cluster requires the codes of its nodes, and everybody's .person file")
	}
	// A repeated call would mistake the new cluster's file for the original's. If the file exists, it is refused below.
	if path := r.Trust.Path; path != "" && localfile.IsAbsent(path) && isSamePath(path, r.NewCluster.Original) {
		return hints.Wrap("pass another name to --new-cluster, and rename the file when the restore is done",
			session.Invalidf("%s is the path of the original's cluster file, so the new one cannot have it", path))
	}
	original, err := r.readOriginalPins(ctx)
	if err != nil {
		return err
	}
	var nodes []api.Endpoint
	for _, code := range r.codes {
		nodes = append(nodes, joiningMember(code).Endpoint)
	}

	if file := r.Trust.File; file != nil && file.Cluster.ID != "" {
		hasOtherMembers := len(clusterfile.SubtractMembers(nodes, file.Cluster.Members)) > 0
		if file.Operators == nil || hasOtherMembers || file.Cluster.ID == original.File.Cluster.ID {
			return r.fileExistsError()
		}
	} else {
		if r.Trust.Path != "" && !localfile.IsAbsent(r.Trust.Path) {
			return r.fileExistsError()
		}
		if err := r.pinOperatorsOfAnyNode(ctx); err != nil {
			return err
		}
		r.Trust.File.Cluster.Members = nodes
	}
	r.Options.NewCluster = &restore.NewCluster{
		Original: original, Operators: plan.OperatorsWithoutClusterID(*r.Trust.File.Operators),
	}
	return nil
}

// isSamePath reports whether two paths have the same name in the same directory. The files need not exist.
func isSamePath(a, b string) bool {
	dirA, _ := os.Stat(filepath.Dir(a))
	dirB, _ := os.Stat(filepath.Dir(b))
	return filepath.Clean(a) == filepath.Clean(b) || (filepath.Base(a) == filepath.Base(b) && os.SameFile(dirA, dirB))
}

// pinOperatorsOfAnyNode pins the operators of the first node that reports them. If the restore was interrupted, a node
// that has switched reports nothing until it has a quorum.
func (r *restorer) pinOperatorsOfAnyNode(ctx context.Context) error {
	for deadline := time.Now().Add(electionTimeout); ; {
		for _, code := range r.codes {
			state, err := r.pinPreparedOperators(ctx, code, r.NewCluster.People)
			if retry.IsTransient(err) && time.Now().Before(deadline) {
				continue
			}
			if err == nil && !state.Member && state.Cluster != "" {
				return cause.NodeOfOldCluster.New("node %s was set up for the existing cluster %.32q",
					code.Name, state.Cluster)
			}
			return err
		}
		if err := retry.Sleep(ctx, time.Second); err != nil {
			return err
		}
	}
}

func (r *restorer) fileExistsError() error {
	return hints.Wrap("pass the name of a new file to --new-cluster",
		fmt.Errorf("the cluster file %s already exists, and will not be overwritten", r.Trust.Path))
}

// readOriginalPins returns the original's cluster file. If the caller has no file that lists the operators, the first
// backup that they trust identifies the original instead.
func (r *restorer) readOriginalPins(ctx context.Context) (*trust.Store, error) {
	file, err := client.ReadClusterFile(r.NewCluster.Original)
	switch {
	case err == nil && file.Operators != nil:
		return &trust.Store{File: file, Path: r.NewCluster.Original}, nil
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return nil, err
	case len(r.Options.Trust) == 0:
		return nil, hints.Wrap("specify it with --cluster or NODECTL_CLUSTER; if nobody has one, name a backup whose "+
			"origin you have verified with --trust FILE",
			session.Invalidf("an operator's cluster file of the original cluster is required to verify the backups"))
	}
	backup, err := backupfile.VerifyAllowUnsigned(ctx, r.StartProgress, r.Options.Trust[0])
	if err != nil {
		return nil, err
	}
	cluster, _ := backup.State.Cluster() // every verified backup has one
	return &trust.Store{File: &client.ClusterFile{
		Cluster: api.Cluster{ID: cluster.ID.String()}, Operators: new(trust.OperatorSetToWire(cluster.Operators)),
	}}, nil
}

// followOperatorChanges pins the signed changes of the operators in the evidence. They do not apply to a new cluster,
// whose file must not exist before its restore has begun.
func (r *restorer) followOperatorChanges(ctx context.Context) error {
	switch {
	case r.NewCluster == nil:
		return r.Trust.FollowOperatorChanges(ctx, operatorChain(r.evidence.Merged))
	case r.Trust.File.Cluster.ID != "":
		return r.fileExistsError()
	}
	return nil
}

// checkOnlyKeysAreLost returns an error if r.Options.Lost names anything but key versions, and keys that have an
// approval rule.
func (r *restorer) checkOnlyKeysAreLost() error {
	for _, name := range r.Options.Lost {
		if !strings.Contains(name, "@") && r.evidence.Merged.Rule(name) == nil {
			return session.Invalidf("cannot give up %.80q: it is neither a key version nor a key with an approval "+
				"rule, and a new cluster gives up no member of the original", name)
		}
	}
	return nil
}

// checkBegunNewCluster returns an error unless p, whose nodes have switched, results from the caller's backups and
// request. It completes the review of p.
//
// The signatures of p prove nothing, because whoever set up the nodes has chosen the operators and the number of
// approvals. Only the escrow holders can authorise a new cluster, so each must check it before they send their share.
func (r *restorer) checkBegunNewCluster(ctx context.Context, p *engine.ReviewedPlan) error {
	statement, err := fsm.ParseRestoreStatement(p.RestoreTerms().Statement)
	if err != nil {
		return err
	}
	late := &restorer{Drafter: r.Drafter, Restore: r.Restore, codes: r.codes, hasBegun: true}
	if p.RestoreTerms().Hosted {
		if late.host, err = r.QueryHostLog(ctx, joiningMember(r.codes[0]).Endpoint); err != nil {
			return err
		}
	}
	if late.evidence, err = restore.Collect(ctx, r.Session, r.Options); err != nil {
		return err
	}
	if err := late.checkNoLaterDKEK(); err != nil {
		return err
	}
	for _, code := range r.codes {
		hasKey := func(n fsm.RestoreNode) bool { return fsm.FingerprintOf(n.Public) == code.Fingerprint }
		i := slices.IndexFunc(statement.Nodes, hasKey)
		if i < 0 {
			return fmt.Errorf("it does not have the key of node %s", code.Name)
		}
		late.addBlankNode(code, api.SetupState{Public: statement.Nodes[i].Public})
	}
	own, err := late.compareWithPlan(ctx, p)
	if err != nil {
		return err
	}
	r.SetRestore(p, own)
	r.AddForecast(ctx, p)
	return nil
}

// addNewClusterSteps adapts d, the draft of a restore without its final backup, to a new cluster. It adds the escrow,
// and adds to the review how the cluster differs from the original. threshold is that of the nodes' shares.
func (r *restorer) addNewClusterSteps(d *engine.Draft, threshold int) error {
	merged, state := r.evidence.Merged, d.Restore.State
	original, _ := merged.Cluster()
	cluster, _ := state.Cluster()
	if err := r.checkRemovedKeys(cluster.Operators); err != nil {
		return err
	}
	var warnings warningList
	warnings.add("the original cluster %v is not stopped, and later revocations in one cluster do not reach the other",
		original.ID)
	if differences := operatorDifferences(original.Operators, cluster.Operators); differences != nil {
		warnings.add("the operators differ from the original's: %s", strings.Join(differences, "; "))
	}
	for c := range merged.Clients() {
		if _, remains := state.Client(c.Fingerprint); !remains {
			warnings.add("left out: client %s, who is now an operator", c.Name)
		}
	}
	for record := range state.NewestRules() {
		old := merged.Rule(record.Name)
		// A script that accepts the loss of later changes has not decided to replace any approvers.
		isAccepted := r.Options.AcceptLoss && (r.Options.Reviewed || slices.Contains(r.Options.Lost, record.Name))
		if hasAddedApprover(old.Rule, record.Rule) && !isAccepted {
			return session.NewBlocked(session.GuardObstacle,
				"set up the nodes with operators of those names; to make all operators its approvers instead, "+
					"add --accept-loss, and with --yes also --lost "+words.ShellQuote(record.Name),
				fmt.Errorf("key %s requires approval by %s, but too few of them remain", old.Name, old.Rule))
		}
		warnings.addRuleChange(old, record.Rule)
	}
	if cluster.Policy.Copies > len(r.codes) {
		warnings.add("no key can be created until you add nodes, or lower the policy's %d copies", cluster.Policy.Copies)
	}

	sharing, _ := state.ProvenSharing() // StartNewCluster requires one
	warnings.addLowerThreshold("nodes", sharing.Plan.Threshold, threshold)
	var previous fsm.DKEKFiles
	for _, files := range merged.DKEKFiles() { // oldest first
		if len(files.People) > 0 && !files.Unfinished {
			previous = files
		}
	}
	people := sortedPeople(r.NewCluster.Escrow)
	escrow := &plan.Escrow{Threshold: len(people)/2 + 1, People: people, Writer: r.codes[0].ID.String()}
	if len(people) >= len(previous.People) { // the operators may have raised the threshold on purpose
		escrow.Threshold = max(escrow.Threshold, previous.Threshold)
	}
	warnings.addLowerThreshold("people", previous.Threshold, escrow.Threshold)
	d.Steps = append(d.Steps, escrow)
	d.Steps[0].(*plan.Restore).NewCluster = cluster.Name
	d.Restore.Lines = append(review.WarningLines(warnings), d.Restore.Lines...)
	return nil
}

// A warningList collects the warnings of a review.
type warningList []string

func (w *warningList) add(format string, args ...any) { *w = append(*w, fmt.Sprintf(format, args...)) }

// addLowerThreshold warns if fewer holders than before can reconstruct the DKEK. who is the word for the holders.
func (w *warningList) addLowerThreshold(who string, previous, threshold int) {
	if threshold < previous {
		w.add("reconstructing the DKEK required %d %s, and will require only %d; "+
			"approve only if you accept this weaker protection", previous, who, threshold)
	}
}

// addRuleChange warns if rule, which replaces record in the new cluster, has other approvers.
func (w *warningList) addRuleChange(record *fsm.RuleRecord, rule fsm.KeyRule) {
	old := record.Rule
	switch {
	case wire.SameRule(rule, old): // no warning
	case rule.String() == old.String():
		w.add("key %s still requires approval by %s, but some of them have new keys: "+
			"confirm those keys with their owners before you approve", record.Name, rule)
	default:
		w.add("key %s required approval by %s, and will require %s; check the new approvers before you approve",
			record.Name, old, rule)
	}
}

// hasAddedApprover reports whether rule has an approver who has neither the key nor the name of one in old.
func hasAddedApprover(old, rule fsm.KeyRule) bool {
	return slices.ContainsFunc(rule.Named(), func(approver fsm.Operator) bool {
		return !slices.ContainsFunc(old.Named(), func(o fsm.Operator) bool {
			return o.Name == approver.Name || o.Fingerprint() == approver.Fingerprint()
		})
	})
}
