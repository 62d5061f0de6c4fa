package keybackup_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

// An operator imports one key from a cluster's backup into another cluster that has the same DKEK.
func ExampleFile_Import() {
	ctx := context.Background()
	share := make([]byte, 32)
	rand.Read(share)
	source, target := startClusterFromShare(ctx, share), startClusterFromShare(ctx, share)
	defer source.CrashAll()
	defer target.CrashAll()
	for _, name := range []string{"orders", "invoices"} {
		if _, err := source.Leader().CreateKey(ctx, node.KeySpec{Name: name, Type: hsm.AES256}); err != nil {
			log.Fatal(err)
		}
	}

	// Both clients authenticate with an operator's key.
	from, to := source.OperatorConfig(0).Client, target.OperatorConfig(0).Client
	defer from.Close()
	defer to.Close()
	var content []byte // usually a file that nodectl cluster backup wrote
	err := from.ClusterBackup(ctx, func(backup io.Reader) (err error) {
		content, err = io.ReadAll(backup)
		return err
	})
	if err != nil {
		log.Fatal(err)
	}

	backup, err := keybackup.Open(bytes.NewReader(content), keybackup.Options{Names: []string{"orders"}})
	if err != nil {
		log.Fatal(err)
	}
	for range 2 { // an import can safely be repeated
		report, err := backup.Import(ctx, keybackuptest.Through(to))
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("imported: %d, already present: %d\n", report.Imported, report.Here)
	}
	// Output:
	// imported: 1, already present: 0
	// imported: 0, already present: 1
}

// startClusterFromShare starts a cluster in memory, and imports its DKEK from a single share.
func startClusterFromShare(ctx context.Context, share []byte) *nodetest.Cluster {
	cluster := nodetest.StartWith(nodetest.Outside(), 1, nodetest.Options{Blank: true})
	n := cluster.Leader()
	entered := hsm.NewSecret(bytes.Clone(share))
	defer entered.Wipe()
	kcv := dkek.KCVOf(entered) // a single share is the DKEK
	ceremony, err := clustertest.CeremoniesOf(n.Node).OpenDKEKImport(ctx, []ceremony.ImportPart{{Node: n.ID(), Files: 1}}, kcv, node.CeremonyOptions{})
	if err != nil {
		log.Fatal(err)
	}
	cluster.Approve(ceremony.ID, 1)
	cluster.Eventually("the node accepts the share", func() bool {
		_, err := clustertest.CeremoniesOf(n.Node).EnterShares(ctx, []*dkek.Secret{entered})
		return err == nil
	})
	cluster.Done(ceremony.ID)
	cluster.Eventually("the node is ready", func() bool { return n.Ready() == nil })
	return cluster
}
