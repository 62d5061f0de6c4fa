package keys_test

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// ownersCard is a cluster of one node, whose card its owner also uses with other programs.
type ownersCard struct {
	*mixedFixture
	member *nodetest.Member
	card   *emulatedCard
}

func withOwnersCard(t *testing.T, test func(*testing.T, ownersCard)) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 1, nodetest.Options{}, 0)
		test(t, ownersCard{f, f.Members[0], f.cards[f.Members[0]]})
	})
}

// issueCertificate returns a certificate for a public key that expires after some years.
func issueCertificate(t *testing.T, public crypto.PublicKey, name string, years int) []byte {
	template := &x509.Certificate{Subject: pkix.Name{CommonName: name}, NotAfter: time.Now().AddDate(years, 0, 0)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, nodetest.NewOperator("ca").Key)
	clustertest.Must(t, err)
	return der
}

// storeCertificate writes the certificate file of slot 1 while the node is stopped.
func (c ownersCard) storeCertificate(der []byte) {
	c.member.Close()
	c.card.other(c.T, selectCommand)
	c.card.other(c.T, append([]byte{0, insVerify, 0, 0x81, byte(len(nodetest.PIN))}, nodetest.PIN...))
	c.card.Transmit([]byte{0, 0xE4, 2, 0, 2, 0xCE, 1})
	data := cvc.Append([]byte{0x54, 2, 0, 0}, 0x53, der)
	c.card.other(c.T, append([]byte{0, 0xD7, 0xCE, 1, 0, byte(len(data) >> 8), byte(len(data))}, data...))
	c.member.Start()
	virtualtime.Sleep(time.Minute)
}

// hasCertificate reports whether the certificate file of slot 1 has this content.
func (c ownersCard) hasCertificate(der []byte) bool {
	return bytes.HasPrefix(c.card.Transmit([]byte{0, 0xB1, 0xCE, 1, 0, 0, 4, 0x54, 2, 0, 0, 0, 0}), der)
}

// certifiedKey creates the key "web" in slot 1, and stores a certificate with it that expires after two years.
func (c ownersCard) certifiedKey(t *testing.T) (public crypto.PublicKey, der []byte) {
	public = c.Create(c.member, "web", hsm.ECDSAP256).Public()
	der = issueCertificate(t, public, "web", 2)
	c.storeCertificate(der)
	if aside := clustertest.ObjectSummary(c.member.Node).Quarantined; len(aside) != 1 || aside[0].Slot != 0xCE01 {
		t.Fatalf("quarantined: %+v", aside)
	}
	return public, der
}

func TestAFailedDeletionOfACertificateIsReported(t *testing.T) {
	withOwnersCard(t, func(t *testing.T, c ownersCard) {
		_, der := c.certifiedKey(t)
		c.card.watch(func(command []byte) ([]byte, error) {
			if command[1] == 0xE4 {
				return nil, errors.New("the reader fails")
			}
			return nil, nil
		})
		err := clustertest.DeviceOf(c.member.Node).DeleteQuarantined(t.Context(), 0xCE01)
		if err == nil || !c.hasCertificate(der) {
			t.Errorf("the deletion returned %v; the card has the certificate: %v", err, c.hasCertificate(der))
		}
	})
}

func TestASupersededCertificateDoesNotBlockTheErasure(t *testing.T) {
	withOwnersCard(t, func(t *testing.T, c ownersCard) {
		public, der := c.certifiedKey(t)
		ctx, device := t.Context(), clustertest.DeviceOf(c.member.Node)
		for _, saved := range []struct {
			name       string
			years      int
			supersedes bool
		}{{"web", 1, false}, {"mail", 3, false}, {"web", 3, true}} {
			chain := [][]byte{issueCertificate(t, public, saved.name, saved.years)}
			clustertest.Must(t, clustertest.ErrOf(c.member.Client().SetCertificate(ctx, "web", chain)))
			err, objects := device.CheckCanReprovision(ctx), device.Slots().Summary()
			if (err == nil) != saved.supersedes || (len(objects.ForeignCopies) == 1) != saved.supersedes {
				t.Errorf("%+v: %v, %+v", saved, err, objects)
			}
		}
		if err := device.DeleteQuarantined(ctx, 0xCE01); err != nil || c.hasCertificate(der) {
			t.Errorf("the superseded certificate was not deleted: %v", err)
		}
	})
}

func TestAKeyWithAnUnsavedCertificateIsNotEvicted(t *testing.T) {
	withOwnersCard(t, func(t *testing.T, c ownersCard) {
		_, der := c.certifiedKey(t)
		c.Create(c.member, "other", hsm.ECDSAP256)
		slots := clustertest.DeviceOf(c.member.Node).Slots()
		var err error
		for taken := 0; err == nil; taken++ {
			_, err = slots.Allocate(t.Context(), true, taken)
		}
		if !strings.Contains(err.Error(), `certificate "web@1"`) || !c.hasCertificate(der) {
			t.Errorf("%v; the card has the certificate: %v", err, c.hasCertificate(der))
		}
		if n := slots.Summary().Loaded; n != 1 {
			t.Errorf("%d keys are left, want only the one with the certificate", n)
		}
	})
}

func TestARestartDoesNotReportAdoptedAESKeys(t *testing.T) {
	withOwnersCard(t, func(t *testing.T, c ownersCard) {
		ctx, m, slots := t.Context(), c.member, []hsm.Slot{200, 201, 202, 203, 204, 205, 206, 207}
		for _, slot := range slots {
			_, err := m.Device.Generate(ctx, slot, hsm.AES256, hsm.Attributes{Label: "VPN"})
			clustertest.Must(t, err)
		}
		m.Restart()
		c.Leader()
		virtualtime.Sleep(10 * time.Second)
		for _, slot := range slots {
			_, err := clustertest.KeysOf(m.Node).Adopt(ctx, clustertest.Self(m.Node), slot, fmt.Sprint("vpn-", slot))
			clustertest.Must(t, err)
		}
		virtualtime.Sleep(10 * time.Second)

		c.card.watch(func(command []byte) ([]byte, error) {
			if command[1] == 0x78 { // the MAC that identifies a key
				time.Sleep(time.Second)
			}
			return nil, nil
		})
		m.Restart()
		c.Leader()
		for range 60 {
			virtualtime.Sleep(time.Second)
			if row, _ := m.View().Member(m.ID()); row.Device.OnlyCopies != "" {
				t.Fatalf("the node reports %s", row.Device.OnlyCopies)
			}
		}
	})
}

func TestANewKeyDoesNotOverwriteACertificate(t *testing.T) {
	withOwnersCard(t, func(t *testing.T, c ownersCard) {
		der := issueCertificate(t, nodetest.NewOperator("deleted").Key.Public(), "old", 2)
		c.storeCertificate(der)
		c.Create(c.member, "new", hsm.ECDSAP256)
		if !c.hasCertificate(der) {
			t.Error("the certificate was erased")
		}
	})
}
