package keys_test

import (
	"bytes"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
)

// onlyTokenBlobs is a device that reads only the blobs of tokens.
type onlyTokenBlobs struct{ hsm.Device }

func (d onlyTokenBlobs) Capabilities() hsm.Capabilities {
	c := d.Device.Capabilities()
	c.BlobKinds = []string{hsm.BlobPKCS11}
	return c
}

// A wrapped key needs no approvals. So the blob of a key that an operator knows must not pass as another key.
func TestAKnownKeyDoesNotComeBackAsAnotherType(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		at, token := c.Members[0], c.Members[2]
		token.Close()
		token.Config.Device.Device = onlyTokenBlobs{token.Device}
		token.Start()
		virtualtime.Sleep(30 * time.Second) // it is reported
		for keyType, other := range map[hsm.KeyType]keyblob.Type{hsm.HMAC256: keyblob.TypeAES, hsm.AES256: keyblob.TypeHMAC, hsm.Ed25519: keyblob.TypeHMAC} {
			name := string(keyType)
			clustertest.ImportPlainKey(c, name, clustertest.PlainKey(t, keyType))
			b, err := keyblob.ParseTokenBlob(bytes.Clone(clustertest.CommittedBlob(t, at, name)))
			clustertest.Must(t, err)
			clustertest.Must(t, clustertest.DeleteAfter(t.Context(), at.Node, name, time.Millisecond))
			virtualtime.Sleep(2 * time.Minute)
			b.Type, b.Public = other, nil
			blob, err := b.Bytes()
			clustertest.Must(t, err)
			_, err = clustertest.Dial(c, c.Operators[0], at).Do(t.Context(), api.KeyImport, api.KeyImportRequest{Name: "as-" + name, File: blob}, nil)
			if !errors.Is(err, &api.Error{Code: api.CodeExists}) {
				t.Errorf("%s as %v: %v", keyType, other, err)
			}
		}
	})
}

func TestTheRecipientOfAnImportGoesByItsPins(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Operators: 2, Approvals: 2})
		m := c.Leader()
		before := m.View() // which a leader that lies may show again
		opened, err := clustertest.OpenKeyRule(t.Context(), m.Node, "ruled", 2, nil, node.CeremonyOptions{})
		clustertest.Must(t, err)
		c.Approve(opened.ID, 2)
		virtualtime.Sleep(5 * time.Second)
		for name, allowed := range map[string]bool{"ruled": false, "free": true} {
			if err := clustertest.KeysOf(m.Node).CheckImportApprovals(before, nil, &fsm.ImportTerms{Name: name, Alone: true}); (err == nil) != allowed {
				t.Errorf("%s: %v", name, err)
			}
		}
	})
}

func TestAPrivateKeyIsImportedAgainAfterARestore(t *testing.T) {
	testtier.Long(t)
	withHistory(t, func(t *testing.T, h history) {
		earlier, key := h.backup(), clustertest.PlainKey(t, hsm.ECDSAP256)
		clustertest.ImportPlainKey(h.Cluster, "ca", key)
		h.restore(earlier)
		virtualtime.Sleep(20 * time.Second) // its device keeps it aside
		clustertest.ImportPlainKey(h.Cluster, "ca", key)
	})
}

func TestASecondImportOfABackupKeepsWhatWasEnded(t *testing.T) {
	testtier.Long(t)
	withHistory(t, func(t *testing.T, h history) {
		ctx, empty := t.Context(), h.backup()
		for _, name := range []string{"deleted", "ended", "later"} {
			h.must(h.Leader().CreateKey(ctx, node.KeySpec{Name: name, Type: hsm.AES256, RotateEvery: time.Hour}))
		}
		full := h.backup()
		h.restore(empty)
		h.deleteAside()
		operator := keybackuptest.Through(h.operator())
		h.must(keybackuptest.Import(ctx, operator, full, keybackup.Options{Names: []string{"deleted", "ended"}}))
		h.must(nil, clustertest.ErrOf(h.Leader().Client().KeySchedule(ctx, api.KeyScheduleRequest{Key: "ended"})))
		h.must(nil, clustertest.DeleteAfter(ctx, h.Leader().Node, "deleted", time.Millisecond))
		virtualtime.Sleep(2 * time.Minute)
		h.must(keybackuptest.Import(ctx, operator, full, keybackup.Options{}))
		for name, every := range map[string]int64{"ended": 0, "later": 3600} {
			if key, err := h.Leader().Client().KeyShow(ctx, api.KeyQuery{Key: name}); err != nil || key.RotateEverySeconds != every {
				t.Errorf("%+v, %v", key, err)
			}
		}
	})
}
