package keys_test

import (
	"bytes"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// heldAt returns options for a cluster that cannot rise above a command version, as if it had started with old data
// and a dead member.
func heldAt(version uint64) nodetest.Options {
	return nodetest.Options{Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(version) }}
}

func wantUpgradeRefusal(t *testing.T, what string, err error) {
	t.Helper()
	if !errors.Is(err, fsm.WrongState) {
		t.Errorf("%s: got %v, want a refusal", what, err)
		return
	}
	wantErrorWith(t, err, "nodectl cluster upgrade")
}

func TestOldDataAcceptsNoImportIntoAnExistingKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		options := heldAt(fsm.MinLiveVersion - 1)
		options.Operators = 2
		f := clustertest.Start(t, 1, options)
		m, ctx := f.Leader(), t.Context()
		importVersion := func(version uint64) error {
			file, _ := f.KeyOfExistingCard(hsm.ECDSAP256)
			spec := clustertest.ImportSpec("k", file)
			spec.Version = uint32(version)
			_, err := m.Client().ImportKey(ctx, spec)
			return err
		}
		clustertest.Must(t, importVersion(1))
		rule, err := clustertest.OpenKeyRule(ctx, m.Node, "k", 1, nil, node.CeremonyOptions{})
		clustertest.Must(t, err)
		f.Approve(rule.ID, 1)

		wantUpgradeRefusal(t, "a file", importVersion(2))
		file, _ := f.KeyOfExistingCard(hsm.ECDSAP256)
		slots := strangers(f, hsm.ECDSAP256, clustertest.BlobOf(t, file))
		_, err = clustertest.KeysOf(m.Node).Adopt(ctx, clustertest.Self(m.Node), slots[0], "k@3")
		wantUpgradeRefusal(t, "a device object", err)
		if n := m.View().Count(fsm.TableVersions); n != 1 {
			t.Errorf("the key has %d versions", n)
		}
	})
}

func TestOldDataAcceptsNoImportWhoseCertificateWouldBeLost(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 1, heldAt(8))
		m := f.Leader()
		plain, public := f.KeyOfExistingCard(hsm.ECDSAP256)
		key, err := keyfile.Read(plain)
		clustertest.Must(t, err)
		template := &x509.Certificate{NotAfter: time.Now().Add(time.Hour)}
		key.Certificate, err = x509.CreateCertificate(rand.Reader, template, template, public, f.Operators[0].Key)
		clustertest.Must(t, err)
		certified, err := keyfile.Write(*key, nil)
		clustertest.Must(t, err)

		_, err = m.Client().ImportKey(t.Context(), clustertest.ImportSpec("k", certified))
		wantUpgradeRefusal(t, "a file with a certificate", err)
		_, err = m.Client().ImportKey(t.Context(), clustertest.ImportSpec("k", plain))
		clustertest.Must(t, err)
	})
}

// Command version 2 stores neither marks nor reasons, and version 8 stores both.
func TestOldDataLetsKeysBeDisabledAndDeleted(t *testing.T) {
	t.Parallel()
	for version, wantLogged := range map[uint64]bool{2: true, 8: false} {
		synctest.Test(t, func(t *testing.T) {
			log, options := &clustertest.UsageLog{T: t}, heldAt(version)
			options.Logger = log.Logger(slog.LevelWarn)
			f := clustertest.Start(t, 1, options)
			m, ctx := f.Leader(), keys.WithApproval(t.Context(), keys.ApprovalOptions{Reason: "it has leaked"})
			wantState := func(name string, want fsm.VersionState, change func() error) {
				t.Helper()
				f.Create(m, name, hsm.AES256)
				clustertest.Must(t, change())
				key, _ := m.View().Key(name)
				if v, _ := m.View().Version(key.ID, 1); v.State != want {
					t.Errorf("at command version %d, key %s is %s, want %s", version, name, v.State, want)
				}
			}
			wantState("deleted", fsm.Pending, func() error { return clustertest.DeleteAfter(ctx, m.Node, "deleted", time.Hour) })
			wantState("disabled", fsm.Disabled, func() error { return clustertest.ErrOf(m.Client().KeyDisable(ctx, api.KeyRequest{Key: "disabled"})) })
			wantState("marked", fsm.Disabled, func() error {
				return clustertest.ErrOf(m.Client().KeyDisableMarked(ctx, api.KeyMarkRequest{Key: "marked", Mark: "my-mark"}))
			})
			for _, text := range []string{"it has leaked", "my-mark"} {
				if logged := bytes.Contains(log.Bytes(), []byte(text)); logged != wantLogged {
					t.Errorf("at command version %d, %q is logged: %v", version, text, logged)
				}
			}
			for how, err := range map[string]error{
				"by a mark": clustertest.ErrOf(m.Client().KeyEnableMarked(ctx, api.KeyMarkRequest{Key: "disabled",
					Mark: "my-mark"})), "with a reason": clustertest.ErrOf(m.Client().KeyEnable(ctx, api.KeyRequest{Key: "marked"})),
			} {
				if wantLogged {
					wantUpgradeRefusal(t, "enabling "+how, err)
				} else {
					clustertest.Must(t, err)
				}
			}
		})
	}
}
