package keybackup_test

import (
	"bytes"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
)

// oneFormat is a device that reports only one blob format.
type oneFormat struct {
	hsm.Device
	kind string
}

func (d oneFormat) Capabilities() hsm.Capabilities {
	c := d.Device.Capabilities()
	c.BlobKinds = []string{d.kind}
	return c
}

// addDevice adds a member whose device makes the cluster store new keys in the given format.
func addDevice(c *nodetest.Cluster, kind string) {
	m := c.Add()
	m.Close()
	m.Config.Device.Device = oneFormat{m.Device, kind}
	m.Start()
	virtualtime.Sleep(30 * time.Second) // until the device is reported
}

func TestAKeyFromPlaintextCannotBeRelabelledAfterAnImportOfItsBackup(t *testing.T) {
	for _, kind := range []string{hsm.BlobPKCS11, hsm.BlobSmartCardHSM} {
		t.Run(kind, func(t *testing.T) {
			withRebuild(t, node.Policy{Copies: 1}, func(t *testing.T, r rebuild) {
				addDevice(r.source, hsm.BlobPKCS11)
				addDevice(r.Cluster, kind)
				clustertest.ImportPlainKey(r.source, "known", clustertest.PlainKey(t, hsm.AES256))
				r.backup = clustertest.Backup(t, r.source)
				report, err := r.run(r.call, keybackup.Options{Names: []string{"known"}})
				if err != nil || len(report.Notes) > 0 {
					t.Errorf("%v; notes: %v", err, report.Notes)
				}
				key, _ := r.Leader().View().Key("known")
				if v, _ := r.Leader().View().Version(key.ID, 1); v.Material.BlobKind != kind {
					t.Fatalf("the key is stored as %s", v.Material.BlobKind)
				}

				blob, err := keyblob.ParseTokenBlob(bytes.Clone(clustertest.CommittedBlob(t, r.source.Leader(), "known")))
				clustertest.Must(t, err)
				blob.Type = keyblob.TypeHMAC
				file, err := blob.Bytes()
				clustertest.Must(t, err)
				err = r.call(t.Context(), api.KeyImport, api.KeyImportRequest{Name: "relabelled", File: file}, nil)
				if !errors.Is(err, &api.Error{Code: api.CodeExists}) || !strings.Contains(err.Error(), "known@1") {
					t.Errorf("the import as an HMAC key: %v", err)
				}

				clustertest.RekeyStep(r.Cluster) // deal
				clustertest.RekeyStep(r.Cluster) // rewrap
				if v, _ := r.Leader().View().Version(key.ID, 1); v.Former == nil || v.WrappedHash() == nil {
					t.Errorf("after a rewrap: %+v", v.Imported)
				}
			})
		})
	}
}
