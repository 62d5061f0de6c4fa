package operatorcmd

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/escrowfile"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
	"github.com/keycustodian/keycustodian/node/client"
)

// warnOfMissingChanges warns about what the state of a recovery plan is missing, according to the signer's cluster
// file, which may be nil, and escrow files. It returns the commands that repeat those changes.
//
// It returns an error if proof does not prove the plan's state, and the plan must then not be signed. Signatures do not
// cover the proof, so a node could otherwise evade the comparison by omitting it.
func warnOfMissingChanges(
	ctx context.Context, a *cli.App, statement *fsm.RecoverStatement, proof []byte, file *client.ClusterFile,
) (commands []string, _ error) {
	if statement.LogKey != "" { // such a plan adopts no state
		return nil, nil
	}
	view, err := statement.VerifyCluster(proof)
	if err != nil {
		return nil, cli.WithHint("create a new plan with nodectl cluster resume; "+
			"if that plan is refused too, do not trust the node that created it",
			fmt.Errorf("the plan was not signed, because it does not prove its operators and DKEK: %w", err))
	}
	state := missing.StateOf("the plan's state", view)
	state.Lost, state.Restore = statement.Lost, statement.Restore != nil
	if terms := statement.Restore; terms != nil && terms.KCV != (dkek.KCV{}) { // the plan carries over a rekey
		state.KCV = terms.KCV
	}
	evidence := missing.Evidence{
		ClusterFile: trust.Evidence(file),
		Escrows:     escrowfile.Evidence(statement.Cluster.String(), filepath.Dir(a.ClusterPath()), "."),
	}
	report := missing.Find(ctx, state, evidence)
	for _, text := range report.Texts() {
		a.Infof("warning: %s", text)
	}

	// Other operators' cluster files may adopt the plan's operators because of this signature.
	cluster, _ := view.Cluster()
	if evidence.ClusterFile == nil || evidence.ClusterFile.Operators.Number < cluster.Operators.Number {
		a.Infof("warning: your cluster file cannot confirm the plan's operators, so check them before you sign: %s",
			describeOperators(cluster.Operators))
	}

	if slices.ContainsFunc(report, func(d missing.Difference) bool { return d.Kind == missing.Operators }) {
		commands = []string{"nodectl cluster refresh"} // returns the cluster file to the plan's operators
	}
	return append(commands, report.Commands()...), nil
}

func describeOperators(set fsm.OperatorSet) string {
	var operators []string
	for _, o := range set.Operators {
		operators = append(operators, fmt.Sprintf("%s (%s)", o.Name, o.Fingerprint()))
	}
	return fmt.Sprintf("%d of %s must approve", set.Approvals, strings.Join(operators, ", "))
}
