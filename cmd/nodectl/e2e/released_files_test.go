package e2e

import (
	"bytes"
	"context"
	"crypto"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"encoding/pem"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/releasetest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
)

// This version reads the files that a released version wrote for people, with the same content.
func TestReleasedFilesAreRead(t *testing.T) {
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		dir := r.unpack("cluster.tar.gz")
		for name, reads := range map[string]func(*testing.T, string){
			"wrapped keys": r.wrappedKeys, "join token": r.joinToken, "key under a passphrase": r.lockedKey,
			"plans and signatures": r.plans, "emulated card and enrolment": r.emulatedCard,
			"blob of a token": r.tokenBlob, "shares on paper": r.plainShares,
		} {
			t.Run(name, func(t *testing.T) { reads(t, dir) })
		}
	})
}

// ofEscrow puts a DKEK together from the escrow files of two people.
func ofEscrow(t *testing.T, r release, dir string) *dkek.Secret {
	t.Helper()
	var partials []*dkek.Secret
	names := []string{"alice", "bob"}
	old := release{r.t, dir}
	for _, name := range names {
		identities, err := age.ParseIdentities(bytes.NewReader(old.file(name + ".key")))
		if err != nil {
			t.Fatal(err)
		}
		file, err := escrow.Parse(old.file("escrow/" + name + ".escrow"))
		if err != nil {
			t.Fatal(err)
		}
		share, err := file.Open(identities[0].(*age.X25519Identity))
		if err != nil {
			t.Fatal(err)
		}
		partial, err := file.ComputePartial(share, names)
		if err != nil {
			t.Fatal(err)
		}
		partials = append(partials, partial)
	}
	whole, err := dkek.CombineXORShares(partials)
	if err != nil {
		t.Fatal(err)
	}
	return whole
}

// provenIn unwraps a key in a software device that has the DKEK, and uses it.
func provenIn(t *testing.T, whole *dkek.Secret, kind hsm.KeyType, blob []byte, public crypto.PublicKey) {
	t.Helper()
	ctx := t.Context()
	device, err := drivers.Open(ctx, "soft:?memory")
	if err != nil {
		t.Fatal(err)
	}
	defer device.Close()
	pin, soPIN := hsm.NewSecret([]byte("135792468")), hsm.NewSecret([]byte("1357924680acebdf"))
	if err := device.Initialise(ctx, hsm.InitOptions{Label: "old keys", PIN: pin, SOPIN: soPIN, Shares: 1}); err != nil {
		t.Fatal(err)
	}
	if err := device.Login(ctx, pin); err != nil {
		t.Fatal(err)
	}
	if _, err := device.ImportShare(ctx, whole); err != nil {
		t.Fatal(err)
	}
	key, err := device.Unwrap(ctx, 1, blob, hsm.Attributes{Type: kind})
	if err != nil {
		t.Fatalf("%s: %v", kind, err)
	}
	if public == nil {
		return
	}
	answers(t, device, key.Slot, public)
}

// answers signs with a key of a device, and verifies the signature.
func answers(t *testing.T, device hsm.Device, slot hsm.Slot, public crypto.PublicKey) {
	t.Helper()
	options := hsm.SignOptions{Hash: crypto.SHA256, Scheme: hsm.ECDSA}
	if _, ok := public.(*rsa.PublicKey); ok {
		options.Scheme = hsm.PKCS1v15
	}
	digest := sha256.Sum256([]byte("as before"))
	signature, err := device.Sign(t.Context(), slot, digest[:], options)
	if err != nil || !proctest.Verifies(public, digest[:], signature) {
		t.Errorf("%T: another key answers: %v", public, err)
	}
}

func (r release) wrappedKeys(t *testing.T, dir string) {
	whole := ofEscrow(t, r, dir)
	for _, kind := range []hsm.KeyType{hsm.RSA2048, hsm.ECDSAP256, hsm.AES256} {
		key, err := keyfile.Read(r.file("files/" + string(kind) + ".key"))
		if err != nil {
			t.Errorf("%s: %v", kind, err)
			continue
		}
		var public crypto.PublicKey
		if kind != hsm.AES256 {
			block, _ := pem.Decode(release{r.t, dir}.file("public." + string(kind) + ".pem"))
			if public, err = x509.ParsePKIXPublicKey(block.Bytes); err != nil {
				t.Fatal(err)
			}
		}
		if key.KCV != hsm.KCV(dkek.KCVOf(whole)) || key.Label != "released/"+string(kind)+"@1" {
			t.Errorf("%s: %+v", kind, key)
		}
		provenIn(t, whole, kind, key.Blob, public)
	}
}

// clusterFile returns the cluster file from an unpacked archive.
func clusterFile(t *testing.T, dir string) *client.ClusterFile {
	t.Helper()
	file, err := client.ReadClusterFile(filepath.Join(dir, "D", "cluster.json"))
	if err != nil {
		t.Fatal(err)
	}
	return file
}

func (r release) joinToken(t *testing.T, dir string) {
	text := strings.TrimSpace(string(r.file("files/token")))
	token, err := api.ParseJoinToken(text)
	if err != nil {
		t.Fatal(err)
	}
	file := clusterFile(t, dir)
	if hex.EncodeToString(token.Cluster[:]) != file.Cluster.ID || token.Govern != file.Operators.Number ||
		hex.EncodeToString(token.Operators[:]) != file.Operators.Digest {
		t.Errorf("it is for another cluster: %x, operators %d %x", token.Cluster, token.Govern, token.Operators)
	}
	if again, err := token.Text(); err != nil || again != text {
		t.Errorf("it is written in another way now: %v", err)
	}
}

func (r release) lockedKey(t *testing.T, _ string) {
	if filepath.Base(r.folder) != releasetest.Previous().Commit {
		testtier.Long(t) // deriving the key from the passphrase takes a second for each release
	}
	path := filepath.Join(r.folder, "files", "locked")
	a := &cli.App{
		Streams: cli.Streams{Err: io.Discard}, Getenv: func(string) string { return "" },
		Key: privateCopy(t, path+".pem"), PassphraseFile: privateCopy(t, path+".passphrase"),
	}
	key, err := a.LoadKey(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	_, want, err := callerkey.ParsePublic(r.file("files/locked.pem.pub"))
	if err != nil {
		t.Fatal(err)
	}
	if got, err := x509.MarshalPKIXPublicKey(key.Public()); err != nil || !bytes.Equal(got, want) {
		t.Errorf("another key: %x, %v", got, err)
	}
}

// privateCopy copies a file to one that only its owner can read. A checkout does not keep such
// modes.
func privateCopy(t *testing.T, path string) string {
	t.Helper()
	private := filepath.Join(t.TempDir(), filepath.Base(path))
	if err := secret.WriteFile(private, release{t, filepath.Dir(path)}.file(filepath.Base(path))); err != nil {
		t.Fatal(err)
	}
	return private
}

func (r release) plans(t *testing.T, dir string) {
	if !r.hasSample("files/recover.json") {
		return
	}
	file := clusterFile(t, dir)
	operators := fsm.OperatorSet{Number: file.Operators.Number, Approvals: file.Operators.Approvals}
	id, err := hex.DecodeString(file.Cluster.ID)
	if err != nil {
		t.Fatal(err)
	}
	copy(operators.Cluster[:], id)
	for _, o := range file.Operators.Operators {
		operators.Operators = append(operators.Operators, fsm.Operator{Name: o.Name, Public: o.Public})
	}
	for name, lost := range map[string]int{"recover": 2, "restore": 0} {
		plan, _, err := node.ParseRecoveryPlan(r.file("files/" + name + ".json"))
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		var signed struct {
			Operator  string
			Signature []byte
		}
		if err := json.Unmarshal(r.file("files/"+name+".sig"), &signed); err != nil {
			t.Fatal(err)
		}
		approval := fsm.Approval{Signature: signed.Signature}
		if _, err := hex.Decode(approval.Operator[:], []byte(signed.Operator)); err != nil {
			t.Fatal(err)
		}
		statement, err := fsm.VerifyRecoverStatement(operators, plan.Statement, []fsm.Approval{approval})
		if err != nil || plan.Kind != name || statement.Reason != "sample" || len(statement.Lost) != lost || (statement.Restore != nil) != (name == "restore") {
			t.Errorf("%s: %+v, %v", name, statement, err)
		}
	}
}

func (r release) emulatedCard(t *testing.T, _ string) {
	var old struct {
		Serial, PIN string
		Slot        hsm.Slot
		Public      []byte
	}
	r.json("files/card.json", &old)
	card, err := applet.Open(applet.Options{Dir: filepath.Join(r.unpack("card.tar.gz"), "card")})
	if err != nil {
		t.Fatal(err)
	}
	device, err := smartcard.Open(t.Context(), inserted{card}, smartcard.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer device.Close()
	if err := device.Login(t.Context(), hsm.NewSecret([]byte(old.PIN))); err != nil {
		t.Fatal(err)
	}
	public, err := x509.ParsePKIXPublicKey(old.Public)
	if err != nil {
		t.Fatal(err)
	}
	answers(t, device, old.Slot, public)
	record, err := enrol.Load(privateCopy(t, filepath.Join(r.folder, "files", "enrolment.json")))
	if err != nil || record.Serial != old.Serial || card.Serial() != old.Serial || len(record.Results) != 1 || !record.Results[0].Back {
		t.Errorf("card %s, enrolment %+v: %v", card.Serial(), record, err)
	}
}

func (r release) tokenBlob(t *testing.T, _ string) {
	var old struct{ DKEK, Blob, Public []byte }
	r.json("files/blob.json", &old)
	public, err := x509.ParsePKIXPublicKey(old.Public)
	if err != nil {
		t.Fatal(err)
	}
	provenIn(t, secret.Take(old.DKEK), hsm.ECDSAP256, old.Blob, public)
}

func (r release) plainShares(t *testing.T, _ string) {
	var old struct {
		DKEK   string
		Shares []string
	}
	r.json("files/plain.json", &old)
	var shares []*dkek.PlainShare
	for _, text := range old.Shares[1:] {
		share, err := dkek.ParsePlainShare(secret.Take([]byte(text)))
		if err != nil {
			t.Fatal(err)
		}
		shares = append(shares, share)
	}
	whole, err := dkek.ReconstructPlain(shares)
	if err != nil {
		t.Fatal(err)
	}
	whole.With(func(b []byte) {
		if hex.EncodeToString(b) != old.DKEK {
			t.Error("another DKEK")
		}
	})
}

// A node with a long history starts alone. It has the keys of its snapshot and all its audit
// records, and sends no PIN that was rejected.
func TestReleasedNodeStartsAlone(t *testing.T) {
	testtier.Programs(t, "ip")
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		t.Parallel()
		if !proctest.InOwnNetwork(t) {
			return
		}
		p := r.start(filepath.Join(r.unpack("node.tar.gz"), "D"))
		n := p.Nodes[0]
		p.Eventually("it has the state of its snapshot", func(context.Context) error {
			if !proctest.IsOpen(n.Exited) {
				t.Fatalf("the node has ended: %v\n%s", n.State, n.LogTail())
			}
			if code, _, said := p.Try(nil, "key", "list"); code != 0 {
				return errors.New(said)
			}
			return nil
		})
		for _, key := range newExistingKeys(r, "").keys {
			var now api.Key
			if err := json.Unmarshal([]byte(p.Nodectl(nil, "key", "show", key.Name, "-o", "json")), &now); err != nil {
				t.Fatal(err)
			}
			for i, v := range key.Versions {
				if len(now.Versions) != len(key.Versions) || !bytes.Equal(now.Versions[i].Public, v.Public) {
					t.Errorf("%s is %+v, and was %+v", key.Name, now, key)
				}
			}
		}
		if _, err := proctest.AuditHead(p, n); err != nil {
			t.Errorf("the audit records: %v", err)
		}
		var device api.DeviceDetails
		if err := json.Unmarshal([]byte(p.Nodectl(n, "device", "info", "-o", "json")), &device); err != nil {
			t.Fatal(err)
		}
		if device.LoggedIn || device.UserTries != 2 {
			t.Errorf("a rejected PIN was sent again: %+v", device)
		}
		n.Stop()
	})
}

// A node whose seal secret was being changed when it stopped starts with the new one, and
// completes the change.
func TestReleasedResealIsFinished(t *testing.T) {
	testtier.Programs(t, "ip")
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		t.Parallel()
		if !proctest.InOwnNetwork(t) {
			return
		}
		dir := filepath.Join(r.unpack("reseal.tar.gz"), "D")
		former, next := filepath.Join(dir, "seal", "1"), filepath.Join(dir, "seal", "next")
		if err := os.Rename(next, former); err != nil {
			t.Fatal(err)
		}
		n := r.start(dir).Nodes[0]
		n.Stop()
		if _, err := os.Stat(filepath.Join(n.Dir, "data", "reseal")); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("the change has not ended: %v", err)
		}
		has := proctest.QueryDevice(n, func(device hsm.Device) (hsm.DKEKStatus, error) { return device.DKEK(t.Context()) })
		if now, kcv := dkek.KCV(has.KCV).String(), newExistingKeys(r, "").kcv(); now != kcv {
			t.Errorf("its device has the DKEK %s, and had %s", now, kcv)
		}
	})
}

// inserted sends commands to an emulated card, as a reader does.
type inserted struct{ *applet.Card }

func (c inserted) Transmit(_ context.Context, command []byte) ([]byte, error) {
	return c.Card.Transmit(command), nil
}
