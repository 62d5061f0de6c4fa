package operator_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// addKey generates a key in the card while its node is stopped. The key's ID is its slot.
func (s cardSite) addKey(t *testing.T, slot hsm.Slot, keyType hsm.KeyType, label string) {
	s.nodes[0].Close()
	d, err := s.card.open(t.Context())
	must(t, err)
	must(t, d.Login(t.Context(), clustertest.SecretOf(nodetest.PIN)))
	_, err = d.Generate(t.Context(), slot, keyType, hsm.Attributes{Label: label})
	must(t, err)
	must(t, d.Close())
	s.nodes[0].Start()
	virtualtime.Sleep(time.Minute)
}

func TestTheReviewNamesALabelThatIsInUse(t *testing.T) {
	withOwnCard(t, func(t *testing.T, s cardSite) {
		s.addKey(t, 20, hsm.ECDSAP256, "Root CA")
		s.prepareCard()
		op := s.connect(s.people[0])
		defer op.Close()
		p, err := op.PlanSetup(t.Context(), s.setup)
		must(t, err)
		wantMatch(t, fmt.Sprint(p.Lines), `root-ca-20 will lose the PKCS #11 label "Root CA": key root-ca-1`)
	})
}

func TestAdoptedKeysRetainTheirIDsAndLabels(t *testing.T) {
	testtier.Long(t)
	withOwnCard(t, func(t *testing.T, s cardSite) {
		s.moveIn()
		s.addKey(t, 0x20, hsm.ECDSAP256, "Schlüssel Müller")
		s.addKey(t, 0x21, hsm.ECDSAP256, "Root CA")
		var events string
		op := s.connect(s.people[0], func(e operator.Event) { events += e.Text + "\n" })
		defer op.Close()
		ctx, m := t.Context(), s.nodes[0]
		must(t, clustertest.ErrOf(m.Client().KeyLabels(ctx, api.KeyLabelsRequest{Key: "key-4", Labels: map[string]string{"pkcs11.id": "21"}})))
		for slot, name := range map[uint32]string{0x20: "mueller", 0x21: "second"} {
			_, err := op.AdoptObject(ctx, m.Name, slot, name)
			must(t, err)
		}
		for name, want := range map[string]string{
			"root-ca": "01|Root CA", "tls-2": "02|tls", "tls-3": "03|TLS", "mueller": "20|Schlüssel Müller", "second": "|",
		} {
			key, err := op.Client().KeyShow(ctx, api.KeyQuery{Key: name})
			if got := key.Labels["pkcs11.id"] + "|" + key.Labels["pkcs11.label"]; got != want {
				t.Errorf("%s has %q, want %q: %v", name, got, want, err)
			}
		}
		wantMatch(t, events, `(?s)second could not retain its PKCS #11 ID.*"Root CA": it is already used by key root-ca`)

		_, err := op.AdoptObject(ctx, m.Name, 9, "unknown-curve")
		wantText(t, err, "not supported")

		_, err = op.PlanExport(ctx, "", t.TempDir(), "", 0)
		must(t, err)
		sharing, _ := m.View().ProvenSharing()
		wantMatch(t, events, "must have the DKEK with key check value "+sharing.KCV.String())
	})
}

// The inventory promises a later import of a P-192 key, so a cluster with a card must accept its file.
func TestAP192KeyIsImportedAfterTheSetup(t *testing.T) {
	testtier.Long(t)
	withOwnCard(t, func(t *testing.T, s cardSite) {
		const p192 = hsm.ECDSAP192
		s.addKey(t, 20, p192, "meter")
		s.prepareCard()
		ctx, m := t.Context(), s.nodes[0]
		inventory, err := clustertest.DeviceOf(m.Node).ReadInventory()
		must(t, err)
		wantMatch(t, fmt.Sprint(inventory.Objects), `meter ecdsa-p192 [^}]*import it with --legacy`)

		blank, err := applet.New(applet.Options{})
		must(t, err)
		t.Cleanup(func() { blank.Close() })
		f := clustertest.Start(t, 1, nodetest.Options{
			Policy: node.Policy{Legacy: []hsm.KeyType{p192}},
			Plug:   func(int) nodetest.Opener { return (&ownCard{Card: blank, t: t}).open },
		})
		file, _ := f.KeyOfExistingCard(p192)
		spec := clustertest.ImportSpec("meter", file)
		spec.Legacy = true
		_, err = f.Leader().Client().ImportKey(ctx, spec)
		must(t, err)
	})
}

func TestTheRekeyCheckListsAllObstaclesOfACard(t *testing.T) {
	testtier.Long(t)
	withOwnCard(t, func(t *testing.T, s cardSite) {
		s.moveIn()
		m := s.nodes[0]
		m.Close()
		card, err := s.card.open(t.Context())
		must(t, err)
		m.Config.Device.Device, m.Config.Device.SOPIN = card, nil
		m.Node, err = node.Open(t.Context(), m.Config)
		must(t, err)
		virtualtime.Sleep(time.Minute)
		op := s.connect(s.people[0])
		defer op.Close()
		check, err := op.CheckRekey(t.Context(), operator.ClusterChange{})
		must(t, err)
		wantMatch(t, fmt.Sprint(check.Obstacles),
			`SO-PIN.*"weak".*"does not wrap".*"use counter".*"may not sign".*"Brainpool"`)
	})
}
