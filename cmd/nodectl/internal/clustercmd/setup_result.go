package clustercmd

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// setupResult is the summary that "nodectl cluster setup" prints when it completes.
type setupResult struct {
	Plan        string      `json:"plan"`
	Cluster     api.Cluster `json:"cluster"`
	ClusterFile string      `json:"cluster_file"`
	KCV         string      `json:"kcv"` // the key check value, which identifies the DKEK
	Escrow      *api.Escrow `json:"escrow,omitempty"`
	Sharing     string      `json:"escrow_sharing,omitempty"` // the hash that identifies the escrow's sharing
	CanLose     api.CanLose `json:"can_lose"`
	Keep        []string    `json:"keep"`     // who must store which files and secrets
	Survives    []string    `json:"survives"` // the losses that the cluster tolerates
	Risks       []string    `json:"risks"`    // the losses that it does not tolerate
	Warnings    []string    `json:"warnings"`
	Next        []string    `json:"next,omitempty"`
}

// printSetupResult prints the summary of the completed plan p.
func printSetupResult(ctx context.Context, a *cli.App, c *client.Client, p *operator.Plan) error {
	status, err := c.ClusterStatus(ctx)
	if err != nil {
		return err
	}

	r := setupResult{
		Plan: p.ID, Cluster: status.Cluster, ClusterFile: a.ClusterPath(), KCV: status.DKEK.KCV,
		Escrow: status.DKEK.Escrow, CanLose: status.CanLose, Warnings: append([]string{}, status.Warnings...),
		Keep: safekeepingAdvice(status, p.Author), Survives: []string{}, Risks: []string{},
	}
	r.Next = rekeyAdvice(status)
	r.addLossTolerance(status)
	if r.Escrow != nil {
		// The cluster prunes old ceremonies. If the one that created the escrow cannot be read, omit the hash.
		ceremony, _ := c.CeremonyShow(ctx, api.CeremonyQuery{ID: r.Escrow.Ceremony})
		r.Sharing = causes.EscrowSharingHash(ceremony)
	}

	return a.PrintResult(r, func(w io.Writer) {
		cli.Row(w, "cluster", r.Cluster.ID+" "+r.Cluster.Name)
		cli.Row(w, "cluster file", r.ClusterFile)
		cli.Row(w, "KCV", r.KCV)
		if r.Sharing != "" {
			cli.Row(w, "sharing ID",
				r.Sharing+": nodectl dkek check must show this for every escrow file")
		}
		rows := func(label string, texts []string) {
			for _, text := range texts {
				cli.Row(w, label, usage.ResolveManualPaths(text))
			}
		}
		rows("keep", r.Keep)
		rows("survives", r.Survives)
		rows("risk", r.Risks)
		for i, text := range r.Warnings {
			if i < len(status.Topics) {
				text = describe.Warning(status.Topics[i], text)
			}
			cli.Row(w, "warning", text)
		}
		rows("next", r.Next)
	})
}

// checkWrittenKey is the command that verifies an escrow key that a person has written down.
const checkWrittenKey = "nodectl dkek check . --identity -"

// safekeepingAdvice lists the files and secrets that each person must store. author is the name of the plan's author.
func safekeepingAdvice(status api.Status, author string) []string {
	if safety.WorksAlone(&status) {
		return []string{
			"your escrow file and escrow key in two different places, with a second copy of each",
			"the escrow key that you wrote down, apart from the escrow file. To verify it: " + checkWrittenKey,
			"copies of your operator key, person file and cluster file, each seal secret and any SO-PIN, off the machines",
			"a backup at another site, and a new one after each new key or device: nodectl cluster backup --out FILE",
		}
	}
	keep := []string{
		"each operator must keep their key, its passphrase, a copy of both, and the cluster file",
		"each node's administrator must keep copies of its seal secret, config.yaml and any PINs off that machine",
		author + " must keep the backup at another site. For later backups, see docs/tasks/backups.md#fetch-backups-to-another-site",
	}
	if e := status.DKEK.Escrow; e != nil {
		keep = append(keep,
			strings.Join(e.People, ", ")+" must keep their own escrow file and escrow key in two different places",
			"each of them must also keep the escrow key that they wrote down. To verify it: "+checkWrittenKey,
			author+" must keep other people's escrow files only until their owners have checked them")
	}
	return keep
}

// addLossTolerance adds the losses that the cluster tolerates to r.Survives, and the others to r.Risks.
func (r *setupResult) addLossTolerance(status api.Status) {
	if safety.WorksAlone(&status) {
		r.Survives, r.Risks = soleOperatorTolerance(status)
		return
	}
	add := func(tolerated, total int, noun, consequence string) {
		if tolerated > 0 {
			r.Survives = append(r.Survives, fmt.Sprintf("the loss of %d of %s", tolerated, words.Count(total, noun)))
		} else {
			r.Risks = append(r.Risks, "after the loss of one "+noun+", "+consequence)
		}
	}

	add(status.CanLose.Nodes, len(status.Members), "node", "the cluster needs a restore")
	consequence := "no ceremony can be approved"
	// CanLose.Operators covers both ceremonies and the keys' approval rules. If there are more operators than a
	// ceremony requires, a value of zero must be due to a rule.
	if status.Operators > status.Approvals {
		consequence = "a key's approval rule may have too few approvers"
	}
	add(status.CanLose.Operators, status.Operators, "operator key", consequence)
	if e := r.Escrow; e == nil {
		r.Risks = append(r.Risks, "after the loss of all nodes, every key is lost: there is no escrow")
	} else {
		r.Survives = append(r.Survives,
			fmt.Sprintf("the loss of all nodes, with a backup, the cluster file and %d escrow shares", e.Threshold))
		add(len(e.People)-e.Threshold, len(e.People), "escrow share", "the escrow can no longer restore the DKEK")
	}
}
