package keys_test

import (
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"math/big"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestOnlyARecentCRLOfTheKeyIsRecorded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{})
		operator := clustertest.Dial(f.Cluster, f.Operators[0], f.Follower())
		signerOf := func(name string) crypto.Signer {
			f.Create(f.Leader(), name, hsm.ECDSAP256)
			signer, err := operator.Key(t.Context(), name)
			clustertest.Must(t, err)
			return signer
		}
		ca, other := signerOf("ca"), signerOf("other")
		issuer := &x509.Certificate{Subject: pkix.Name{CommonName: "CA"}, SubjectKeyId: []byte{1}, KeyUsage: x509.KeyUsageCRLSign}
		const numEntries = 3000 // several commands
		newCRL := func(key crypto.Signer, number int64, age time.Duration) []byte {
			issued := time.Now().Add(-age)
			list := &x509.RevocationList{
				Number: big.NewInt(number), ThisUpdate: issued, NextUpdate: issued.Add(time.Minute),
			}
			for serial := range int64(numEntries) {
				list.RevokedCertificateEntries = append(list.RevokedCertificateEntries,
					x509.RevocationListEntry{SerialNumber: big.NewInt(serial), RevocationTime: time.Unix(1e9, 0)})
			}
			der, err := x509.CreateRevocationList(rand.Reader, list, issuer, key)
			clustertest.Must(t, err)
			return der
		}
		submit := func(der []byte, want api.Code) {
			t.Helper()
			_, err := operator.KeySigned(t.Context(), api.KeySignedRequest{Key: "ca", CRL: der})
			if (err != nil || want != "") && !errors.Is(err, &api.Error{Code: want}) {
				t.Errorf("got %v, want the code %q", err, want)
			}
		}
		wantWarning := func(want string) {
			t.Helper()
			_, got := clustertest.StatusOn(f.Cluster, f.Leader(), api.TopicKeyCertificate)
			if !strings.Contains(got, want) || (want == "") != (got == "") {
				t.Errorf("the status warns %q, want %q", got, want)
			}
		}

		submit(newCRL(other, 1, 0), api.CodeBadRequest) // no approver of ca has seen it
		submit(newCRL(ca, 1, 48*time.Hour), api.CodeBadRequest)
		submit(newCRL(ca, 1, -30*time.Minute), api.CodeBadRequest)
		first := newCRL(ca, 1, 0)
		submit(first, "")
		submit(first, "")
		submit(newCRL(ca, 2, 0), api.CodeConflict)
		stored, err := operator.KeyRevocations(t.Context(), api.CAQuery{Key: "ca"})
		if err != nil || len(stored.Entries) != numEntries || stored.Revision < 2 {
			t.Fatalf("%d entries in revision %d: %v", len(stored.Entries), stored.Revision, err)
		}

		wantWarning("")
		virtualtime.Sleep(51 * time.Second)
		wantWarning("1 CRL expires soon or has expired: ca@1")
		clustertest.Must(t, clustertest.ErrOf(f.Leader().Client().KeyDisable(t.Context(), api.KeyRequest{Key: "ca"})))
		wantWarning("")
	})
}
