package ceremony_test

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// rekeying is a cluster with a key pair and an AES key.
type rekeying struct {
	*clustertest.Fixture
	t          *testing.T
	public     crypto.PublicKey
	ciphertext []byte
	first      dkek.KCV
}

func startRekeying(t *testing.T, n int, options nodetest.Options) *rekeying {
	r := &rekeying{Fixture: clustertest.Start(t, n, options), t: t}
	r.public, r.first = r.Create(r.Leader(), "ec", hsm.ECDSAP256).Public(), clustertest.DeviceKCV(t, r.Leader())
	r.Create(r.Leader(), "aes", hsm.AES256)
	sealed, err := r.Leader().Encrypt(t.Context(), "aes", []byte("from before"), nil)
	clustertest.Must(t, err)
	r.ciphertext = sealed.Ciphertext
	clustertest.AwaitCopies(t, r.Cluster, r.Leader(), n, "ec", "aes")
	return r
}

// makeHardware lets members' devices be erased for a new DKEK, as cards are. Each gets a scratch device.
func (r *rekeying) makeHardware(members ...*nodetest.Member) {
	for _, m := range members {
		giveScratch(m, soft.NewMemory(soft.Options{}))
		clustertest.MakeHardware(m)
		r.Eventually(m.Name+" reports hardware", func() bool {
			row, _ := r.Leader().View().Member(m.ID())
			return row.Device.Kind != "soft" && m.Ready() == nil
		})
	}
}

// staysIn is a device that keeps its content when it is closed.
type staysIn struct{ hsm.Device }

func (staysIn) Close() error { return nil }

// giveScratch gives a member a scratch device, from its next start on.
func giveScratch(m *nodetest.Member, device hsm.Device) {
	scratch := m.Config.Device
	scratch.Device = clustertest.AsHardware{Device: staysIn{device}}
	m.Config.OpenScratch = func(context.Context) (hsm.Token, error) { return scratch, nil }
}

func refusesKeys() hsm.Device {
	return hsmtest.Fault(soft.NewMemory(soft.Options{}), hsmtest.Plan{Op: hsmtest.OpUnwrap, Times: -1, Err: hsm.ErrBadBlob})
}

// use signs and decrypts at a member.
func (r *rekeying) use(m *node.Node) error {
	ctx := r.t.Context()
	ec, err := m.Key(ctx, "ec")
	if err != nil {
		return err
	}
	signature, err := ec.WithContext(ctx).Sign(nil, clustertest.Digest[:], crypto.SHA256)
	if err != nil {
		return err
	}
	aes, err := m.Key(ctx, "aes")
	if err != nil {
		return err
	}
	plain, err := m.Decrypt(ctx, aes.Name(), r.ciphertext, nil)
	if err == nil && (string(plain) != "from before" || !ecdsa.VerifyASN1(r.public.(*ecdsa.PublicKey), clustertest.Digest[:], signature)) {
		return errors.New("the keys are other ones")
	}
	return err
}

// keysWork waits until every member uses the keys.
func (r *rekeying) keysWork() {
	r.t.Helper()
	for _, m := range r.Members {
		r.Eventually(m.Name+" uses the keys", func() bool { return r.use(m.Node) == nil })
	}
}

// finish takes the rekey to its end. Then the former DKEK is in no share file and opens no backup, and a blank device gets the keys.
func (r *rekeying) finish() {
	r.t.Helper()
	clustertest.RekeyUpTo(r.Cluster, api.RekeyDone)
	proven, _ := r.Leader().View().ProvenSharing()
	clustertest.AwaitOnlyShares(r.Cluster, proven)
	for v := range clustertest.ReadBackup(r.t, clustertest.Backup(r.t, r.Cluster)).Machine.State().AllVersions(fsm.VersionRef{}) {
		if v.BlobUnder(r.first) != nil || v.State.Live() && keyblob.KCVOf(v.Material.Blob) != proven.KCV {
			r.t.Errorf("%+v is under the former DKEK", v.Ref())
		}
	}
	clustertest.ReplaceDevice(r.t, r.Cluster, r.Members[0])
	clustertest.AwaitCopies(r.t, r.Cluster, r.Members[0], len(r.Members), "ec", "aes")
	r.keysWork()
}

// stepWith is [clustertest.RekeyStep] for a ceremony that needs options.
func (r *rekeying) stepWith(
	open func(context.Context, node.CeremonyOptions) (*node.CeremonyInfo, error), options node.CeremonyOptions,
) {
	r.t.Helper()
	before := clustertest.RekeyStatus(r.Cluster)
	opened, err := open(r.t.Context(), options)
	clustertest.Must(r.t, err)
	r.Approve(opened.ID, len(r.Operators))
	r.Done(opened.ID)
	r.Eventually("the rekey is past "+before.Step, func() bool {
		now := clustertest.RekeyStatus(r.Cluster)
		return now.Step != before.Step || len(now.NotRefilled) < len(before.NotRefilled)
	})
}
