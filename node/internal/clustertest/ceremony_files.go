package clustertest

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// OpenExport opens an export of the DKEK at a member.
func OpenExport(t *testing.T, m *nodetest.Member, options node.CeremonyOptions) fsm.CeremonyID {
	t.Helper()
	opened, err := CeremoniesOf(m.Node).OpenDKEKExport(t.Context(), options)
	if err != nil {
		t.Fatal(err)
	}
	return opened.ID
}

// ExportShare lets a member make its file, once the member knows that the export was
// approved. It returns the file and the share in it.
func ExportShare(c *nodetest.Cluster, m *nodetest.Member) (file []byte, share *secret.Bytes) {
	c.T.Helper()
	key := secret.Random(keyblob.ShareKeySize)
	c.Eventually(m.Name+" makes its file", func() bool {
		var err error
		if _, file, err = CeremoniesOf(m.Node).ExportShare(c.T.Context(), Self(m.Node), key); err != nil &&
			!errors.Is(err, fsm.WrongState) {
			c.T.Fatalf("%s: %v", m.Name, err)
		}
		return err == nil
	})
	share, err := keyblob.OpenShareWith(key, file)
	if err != nil {
		c.T.Fatal(err)
	}
	return file, share
}

// ConfirmWritten tells a member that the file with its share was written.
func ConfirmWritten(c *nodetest.Cluster, m *nodetest.Member, id fsm.CeremonyID) {
	c.T.Helper()
	if err := CeremoniesOf(m.Node).RecordFileWritten(c.T.Context(), id, "", dkek.Hash{1}); err != nil {
		c.T.Fatalf("%s: %v", m.Name, err)
	}
}

// ExistingCards is an existing DKEK, as the shares in its files.
type ExistingCards struct {
	Shares []*dkek.Secret
	KCV    dkek.KCV
}

// NewExistingCards makes a DKEK of n random shares.
func NewExistingCards(t *testing.T, n int) *ExistingCards {
	t.Helper()
	e := &ExistingCards{}
	for range n {
		e.Shares = append(e.Shares, secret.Random(dkek.Size))
	}
	e.KCV = KCVOfShares(t, e.Shares...)
	return e
}

// KCVOfShares returns the check value of the DKEK that consists of these shares.
func KCVOfShares(t *testing.T, shares ...*dkek.Secret) dkek.KCV {
	t.Helper()
	whole, err := dkek.CombineXORShares(shares)
	if err != nil {
		t.Fatal(err)
	}
	return dkek.KCVOf(whole)
}

// OpenImport opens an import of a DKEK at a member.
func OpenImport(t *testing.T, m *nodetest.Member, kcv dkek.KCV, parts ...ceremony.ImportPart) fsm.CeremonyID {
	t.Helper()
	opened, err := CeremoniesOf(m.Node).OpenDKEKImport(t.Context(), parts, kcv, node.CeremonyOptions{})
	if err != nil {
		t.Fatal(err)
	}
	return opened.ID
}

// ImportPart says that this number of files is entered at a member.
func ImportPart(m *nodetest.Member, files int) ceremony.ImportPart {
	return ceremony.ImportPart{Node: m.ID(), Files: files}
}

// EnterShares enters the shares once the member knows that the import was approved.
func EnterShares(c *nodetest.Cluster, m *nodetest.Member, shares ...*dkek.Secret) {
	c.T.Helper()
	c.Eventually(m.Name+" takes its shares", func() bool {
		_, err := CeremoniesOf(m.Node).EnterShares(c.T.Context(), shares)
		if err != nil && !errors.Is(err, fsm.WrongState) {
			c.T.Fatalf("%s: %v", m.Name, err)
		}
		return err == nil
	})
}
