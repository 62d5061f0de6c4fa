package clustercmd

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// setupResult is what cluster setup prints at its end.
type setupResult struct {
	Plan        string      `json:"plan"`
	Cluster     api.Cluster `json:"cluster"`
	ClusterFile string      `json:"cluster_file"`
	KCV         string      `json:"kcv"`
	Escrow      *api.Escrow `json:"escrow,omitempty"`
	Sharing     string      `json:"escrow_sharing,omitempty"`
	CanLose     api.CanLose `json:"can_lose"`
	Keep        []string    `json:"keep"`
	Survives    []string    `json:"survives"`
	Warnings    []string    `json:"warnings"`
}

func showSetup(ctx context.Context, a *cli.App, c *client.Client, p *operator.Plan) error {
	status, err := c.ClusterStatus(ctx)
	if err != nil {
		return err
	}
	r := setupResult{
		Plan: p.ID, Cluster: status.Cluster, ClusterFile: a.ClusterPath(), KCV: status.DKEK.KCV,
		Escrow: status.DKEK.Escrow, CanLose: status.CanLose, Warnings: append([]string{}, status.Warnings...),
		Keep: whoKeepsWhat(status, p.Author), Survives: survivedLosses(status),
	}
	if r.Escrow != nil {
		ended, _ := c.CeremonyShow(ctx, api.CeremonyQuery{ID: r.Escrow.Ceremony}) // old ceremonies are forgotten
		r.Sharing, _, _ = strings.Cut(strings.TrimPrefix(ended.Detail, "sharing "), ",")
	}
	return a.Show(r, func(w io.Writer) {
		cli.Row(w, "cluster", r.Cluster.ID+" "+r.Cluster.Name)
		cli.Row(w, "cluster file", r.ClusterFile)
		cli.Row(w, "KCV", r.KCV)
		if r.Sharing != "" {
			cli.Row(w, "sharing", r.Sharing+": nodectl dkek check must show this for every escrow file")
		}
		rows := func(label string, texts []string) {
			for _, text := range texts {
				cli.Row(w, label, text)
			}
		}
		rows("keep", r.Keep)
		rows("survives", r.Survives)
		rows("warning", r.Warnings)
	})
}

func whoKeepsWhat(status api.Status, author string) []string {
	keep := []string{
		"each operator: their key and its passphrase, a copy of both, and the cluster file",
		"each node's administrator: the copy of its seal secret and any PINs, away from that machine",
		author + ": the backup, at another site. Copy newer ones there too: each has only the keys made before it",
	}
	if e := status.DKEK.Escrow; e != nil {
		keep = append(keep, strings.Join(e.People, ", ")+": their own escrow file and escrow key, in two different places",
			author+": other people's escrow files only until they have checked them")
	}
	return keep
}

func survivedLosses(status api.Status) []string {
	of := func(lost, all int, what, result string) string {
		if lost < 1 {
			return "NOT the loss of one " + what + result
		}
		return fmt.Sprintf("the loss of %d of %s%s", lost, words.Count(all, what), result)
	}
	losses := []string{
		of(status.CanLose.Nodes, len(status.Members), "node", ", without a recovery"),
		of(status.CanLose.Operators, status.Operators, "operator key", ", with enough left to approve"),
	}
	e := status.DKEK.Escrow
	if e == nil {
		return append(losses, "NOT the loss of all nodes: there is no escrow")
	}
	return append(losses,
		fmt.Sprintf("the loss of all nodes, with a backup, the cluster file and %d escrow shares", e.Threshold),
		of(len(e.People)-e.Threshold, len(e.People), "escrow share", " in addition"))
}
