package operator_test

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha512"
	"encoding/asn1"
	"fmt"
	"math/big"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

var genericCurves = []hsm.KeyType{
	hsm.ECDSAP192, hsm.ECDSABrainpoolP256r1, hsm.ECDSABrainpoolP384r1, hsm.ECDSABrainpoolP512r1, hsm.ECDSASecp256k1,
}

// newCurveCard returns a blank emulated card that is enrolled for every type.
func newCurveCard(t *testing.T) nodetest.Opener {
	card, err := applet.New(applet.Options{})
	must(t, err)
	t.Cleanup(func() { card.Close() })
	return func(ctx context.Context) (hsm.Device, error) {
		return smartcard.Open(ctx, &ownCard{Card: card, t: t}, smartcard.Options{Types: smartcard.AllTypes()})
	}
}

// configureScratchCard gives m a second card as its scratch device, if m has the given name.
func configureScratchCard(t *testing.T, m *nodetest.Member, name string) {
	if m.Name != name {
		return
	}
	open, own := newCurveCard(t), m.Config.Device
	m.Config.OpenScratch = func(ctx context.Context) (hsm.Token, error) {
		device, err := open(ctx)
		return hsm.Token{Device: device, PIN: own.PIN, SOPIN: own.SOPIN}, err
	}
}

// wantCurveSignatures signs with each key at m, and verifies the signature with the expected public key.
func wantCurveSignatures(t *testing.T, m *nodetest.Member, keys map[string]crypto.PublicKey) {
	t.Helper()
	digest := sha512.Sum512([]byte("message"))
	for name, public := range keys {
		key, err := m.Key(t.Context(), name)
		must(t, err)
		der, err := key.Sign(rand.Reader, digest[:], crypto.SHA512)
		must(t, err)
		ecKey := public.(*ecdsa.PublicKey)
		if !ecdsa.VerifyASN1(ecKey, digest[:], der) {
			t.Errorf("%s at %s: invalid signature", name, m.Name)
		}
		var signature struct{ R, S *big.Int }
		_, err = asn1.Unmarshal(der, &signature)
		must(t, err)
		if hsm.KeyType(key.Type()) == hsm.ECDSASecp256k1 && signature.S.Cmp(new(big.Int).Rsh(ecKey.Params().N, 1)) > 0 {
			t.Errorf("%s at %s: high S", name, m.Name)
		}
	}
}

// One card is the only eligible device. Requests go to a node with a software device first.
func TestLifecycleOfKeysOnGenericCurves(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		ctx := t.Context()
		f := clustertest.Start(t, 3, nodetest.Options{
			Policy:    node.Policy{Copies: 1, Legacy: []hsm.KeyType{hsm.ECDSAP192}},
			Plug:      func(i int) nodetest.Opener { return map[int]nodetest.Opener{2: newCurveCard(t)}[i] },
			Configure: func(m *nodetest.Member) { configureScratchCard(t, m, "node-2") },
		})
		software, card := f.Members[0], f.Members[2]
		config := f.OperatorConfig(0)
		config.Confirm = func(context.Context, operator.Question) error { return nil }
		op := operator.New(config)
		c := op.Client()
		root, err := cvc.ParseRoot(applet.TestRoot())
		must(t, err)
		usage := []api.Verb{api.VerbSign, api.VerbVerify, api.VerbDerive}
		keys := map[string]crypto.PublicKey{}

		for _, keyType := range genericCurves {
			name, imported := string(keyType), "imported/"+string(keyType)
			_, err := software.CreateKey(ctx, node.KeySpec{Name: name, Type: keyType, Legacy: keyType.Legacy()})
			wantText(t, err, "no constant-time arithmetic for that curve: create the key on a node whose device supports it: node-2")
			_, err = c.KeyCreate(ctx, api.KeyCreateRequest{Name: name, Type: name, Usage: usage, Legacy: keyType.Legacy()})
			must(t, err)
			key, err := c.Key(ctx, name)
			must(t, err)
			keys[name] = key.Public()

			private, err := ecdsa.GenerateKey(keytype.ByName(keyType).Curve, rand.Reader)
			must(t, err)
			keys[imported] = private.Public()
			_, pending, err := op.ImportKey(ctx, operator.KeyImport{
				Request:  api.PrivateImportRequest{Name: imported, Usage: usage, Legacy: keyType.Legacy()},
				Versions: []operator.PrivateVersion{{Number: 1, Key: private}}, NoWait: true,
			})
			must(t, err)
			review, err := op.Explain(ctx, *pending)
			must(t, err)
			if !strings.Contains(fmt.Sprint(review.Lines), "only the device of node-2 can hold") {
				t.Errorf("the review of the import has no warning: %v", review.Lines)
			}
			virtualtime.Sleep(10 * time.Second)

			derive := func(name, peer string) []byte {
				der, err := keytype.MarshalPublic(keys[peer])
				must(t, err)
				shared, err := software.Client().Derive(ctx, name, der)
				must(t, err)
				return shared
			}
			if one := derive(name, imported); 8*len(one) != keyType.Bits() || !bytes.Equal(one, derive(imported, name)) {
				t.Errorf("%s: the two sides derive different secrets", name)
			}

			attestation, err := c.KeyAttestationShow(ctx, api.KeyQuery{Key: name})
			must(t, err)
			statement, err := root.Verify(attestation.Statements[0].Statement, attestation.Statements[0].Chain)
			must(t, err)

			export, err := op.ExportKey(ctx, api.KeyExportRequest{Key: name})
			must(t, err)
			content, err := op.FetchKey(ctx, export)
			must(t, err)
			file, err := keyfile.Read(content)
			must(t, err)
			if !keytype.PublicKeysEqual(statement.Public, keys[name]) || !keytype.PublicKeysEqual(file.Public, keys[name]) {
				t.Errorf("%s: the attestation or the exported file has another public key", name)
			}
		}
		for range 24 { // half of a card's signatures have a high S
			for _, m := range []*nodetest.Member{card, software} {
				wantCurveSignatures(t, m, map[string]crypto.PublicKey{"ecdsa-secp256k1": keys["ecdsa-secp256k1"]})
			}
		}
		if status, warnings := clustertest.StatusOn(f.Cluster, software, api.TopicCopies); status.Keys.OneHome != len(keys) {
			t.Errorf("%+v: %s", status.Keys, warnings)
		}

		rekey := clusterChange{Rekey: true, AcceptOutage: true} // erases and refills the card
		must(t, withOneApprover(t, f.Cluster).runAlone(rekey))
		virtualtime.Sleep(10 * time.Second)
		backup := clustertest.Backup(t, f.Cluster)
		clustertest.LoseLogs(f.Cluster)
		clustertest.RestoreAll(t, f.Cluster, f.Members, backup, operator.Restore{AcceptLoss: true})
		clustertest.AwaitDevices(f.Cluster)
		virtualtime.Sleep(10 * time.Second)
		wantCurveSignatures(t, software, keys)

		_, err = operator.New(f.OperatorConfig(0)).RemoveMember(ctx, api.MemberRemoveRequest{Node: card.Name})
		wantText(t, err, "has the last working device for 10 key versions")
	})
}

// Software devices alone must carry the keys through a rekey, the retirement of the former DKEK, a drill and a restore.
func TestKeysOnGenericCurvesOutliveTheirOnlyDevice(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		cards := map[int]nodetest.Opener{2: newCurveCard(t), 3: newCurveCard(t)}
		f := clustertest.Start(t, 3, nodetest.Options{
			Policy: node.Policy{Copies: 1, Legacy: []hsm.KeyType{hsm.ECDSAP192}},
			Plug:   func(i int) nodetest.Opener { return cards[i] },
		})
		keys := map[string]crypto.PublicKey{}
		for _, keyType := range []hsm.KeyType{hsm.ECDSAP192, hsm.ECDSABrainpoolP256r1, hsm.ECDSASecp256k1} {
			spec := node.KeySpec{Name: string(keyType), Type: keyType, Legacy: keyType.Legacy()}
			key, err := f.Members[2].CreateKey(t.Context(), spec)
			must(t, err)
			keys[spec.Name] = key.Public()
		}

		clustertest.ReplaceDevice(t, f.Cluster, f.Members[2]) // with a software device
		key, err := f.Members[2].Key(t.Context(), "ecdsa-secp256k1")
		must(t, err)
		if _, err := key.Sign(rand.Reader, make([]byte, 32), crypto.SHA256); err == nil {
			t.Fatal("a software device has signed")
		}
		clustertest.RekeyUpTo(f.Cluster, api.RekeyDone)
		drill, err := clustertest.OpenDrillAt(f.Cluster, f.Members[0])
		must(t, err)
		f.Done(drill)
		backup := clustertest.Backup(t, f.Cluster)
		clustertest.LoseLogs(f.Cluster)
		clustertest.RestoreAll(t, f.Cluster, f.Members, backup, operator.Restore{AcceptLoss: true})
		clustertest.AwaitDevices(f.Cluster)

		f.Provision(f.Add()) // with a new card
		virtualtime.Sleep(10 * time.Second)
		wantCurveSignatures(t, f.Members[0], keys)
	})
}

func TestKeysOnGenericCurvesAreAdoptedAndRestored(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		ctx, pin, shares := t.Context(), clustertest.SecretOf(nodetest.PIN), clustertest.NewExistingCards(t, 2).Shares
		cards := map[int]nodetest.Opener{1: newCurveCard(t), 9: newCurveCard(t)}
		d, err := cards[1](ctx)
		must(t, err)
		must(t, d.Initialise(ctx, hsm.InitOptions{PIN: pin, SOPIN: clustertest.SecretOf(nodetest.SOPIN), Shares: 2}))
		must(t, d.Login(ctx, pin))
		for _, share := range shares {
			_, err := d.ImportShare(ctx, share)
			must(t, err)
		}
		keys := map[string]crypto.PublicKey{}
		for i, keyType := range genericCurves {
			object, err := d.Generate(ctx, hsm.Slot(i+1), keyType, hsm.Attributes{Label: string(keyType)})
			must(t, err)
			keys[string(keyType)] = object.Public
		}
		must(t, d.Close())

		options := nodetest.Options{
			Plug:      func(i int) nodetest.Opener { return cards[i] },
			Configure: func(m *nodetest.Member) { configureScratchCard(t, m, "node-9") }, // it tests the new shares
		}
		s := &lostSite{site: newSite(t, options), escrows: map[string][]byte{}}
		s.setup.DKEK = &operator.DKEKSource{At: []api.ImportPart{{Node: "node-1", Files: 1}, {Node: "node-2", Files: 1}}}
		cardSite{site: s.site}.prepareCard()
		wantLine(t, s.reviewAs(0), "only the device of node-1 can hold these keys of type ecdsa-secp256k1")
		cardSite{site: s.site}.entering(shares, s.once)

		// P-192 is a legacy type, which the policy must allow first.
		_, err = s.as(0).AdoptObject(ctx, "node-1", 1, "ecdsa-p192")
		wantText(t, err, "in the cluster's policy")
		before, err := s.as(0).Client().PolicyShow(ctx)
		must(t, err)
		after := before
		after.Legacy = []string{"ecdsa-p192"}
		s.apply([]operator.Change{
			&operator.PolicyChange{Before: before, After: after, ApprovalsBefore: 2, ApprovalsAfter: 2},
		})
		_, err = s.as(0).AdoptObject(ctx, "node-1", 1, "ecdsa-p192")
		must(t, err)

		original := &restoring{lostSite: s}
		original.giveBackup("last.backup", 0, 1)
		next := original.newCluster() // with software devices
		_, err = s.as(0).PlanReplacement(ctx, operator.Replacement{Node: "node-1", With: next.setup.Nodes[0]})
		wantText(t, err, "ecdsa-secp256k1")
		_, err = next.plan()
		wantText(t, err, "ecdsa-brainpoolp256r1")

		s = s.loseToNewCluster().finish() // the last of the next three has a card
		wantCurveSignatures(t, s.nodes[0], keys)
	})
}
