package keys_test

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"math/big"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// attachedAt returns the bytes that an operator gets from a member.
func (r ruled) attachedAt(m *nodetest.Member, id fsm.CeremonyID) []byte {
	var answer api.Attached
	clustertest.Call(r.Cluster, m, api.CeremonyAttached, api.AttachedQuery{ID: id.String()}, &answer)
	return answer.Message
}

func issue(key interface{ MessageSigner() crypto.MessageSigner }) ([]byte, error) {
	c := &x509.Certificate{SerialNumber: big.NewInt(1), DNSNames: []string{"attached.example"}}
	return x509.CreateCertificate(rand.Reader, c, c, key.MessageSigner().Public(), key.MessageSigner())
}

// The bytes of a certificate outlast a restart of one node after the other, and end with their ceremony.
func TestApproversGetTheCertificateFromAnyNode(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRuled(t)
		own := r.Client()
		key, err := own.Key(t.Context(), "root")
		clustertest.Must(t, err)
		_, err = issue(key)
		id := r.pending(err)
		for _, m := range r.Members {
			m.Restart()
			<-time.After(time.Minute)
		}
		shown := r.attachedAt(r.Follower(), id)
		if bytes.Contains(clustertest.Backup(t, r.Cluster), []byte("attached.example")) {
			t.Error("the bytes are in a backup")
		}
		if _, err := own.Do(t.Context(), api.CeremonyAttached, api.AttachedQuery{ID: id.String()}, nil); err == nil {
			t.Error("a user can read the bytes")
		}

		r.CrashAll(r.Members...)
		for _, m := range r.Members {
			m.Start()
		}
		<-time.After(time.Minute)
		if r.attachedAt(r.Leader(), id) != nil {
			t.Error("the bytes were on a disk")
		}
		if _, err = issue(key); r.pending(err) != id || r.attachedAt(r.Leader(), id) == nil {
			t.Error("the same request does not bring the bytes back")
		}

		r.approve(id, 0, 1)
		der, err := issue(key)
		clustertest.Must(t, err)
		if c, err := x509.ParseCertificate(der); err != nil || !bytes.Equal(c.RawTBSCertificate, shown) {
			t.Errorf("%v: the approvers saw %x", err, shown)
		}
		if r.attachedAt(r.Leader(), id) != nil {
			t.Error("the bytes outlast their ceremony")
		}
	})
}

func TestWhichBytesAreAttached(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRuled(t)
		r.setRule("ed")
		r.create("ed", hsm.Ed25519)
		own, sshsig := r.Client(), []byte("SSHSIG\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x01")
		for i, c := range []struct {
			key     string
			hash    crypto.Hash
			which   api.Attach
			message []byte
			want    bool
		}{
			{"root", crypto.SHA256, "", sshsig, true}, {"root", crypto.SHA256, api.AttachNone, sshsig, false},
			{"root", crypto.SHA256, "", []byte("token"), false}, {"root", crypto.SHA384, api.AttachAll, make([]byte, api.MaxAttached-1), true},
			{"root", crypto.SHA256, api.AttachAll, make([]byte, api.MaxAttached), false},
			{"ed", 0, "", sshsig, true}, {"ed", 0, "", []byte("token"), false}, {"ed", 0, api.AttachAll, make([]byte, api.MaxAttached-1), true},
		} {
			far, err := own.Key(t.Context(), c.key)
			clustertest.Must(t, err)
			near, err := r.Leader().Key(t.Context(), c.key)
			clustertest.Must(t, err)
			for _, plain := range []any{far, near} {
				if _, ok := plain.(crypto.MessageSigner); ok {
					t.Fatalf("x509 would not call the Sign of a type that embeds %T", plain)
				}
			}
			for _, signer := range []crypto.Signer{
				far.WithContext(client.WithApproval(t.Context(), client.Approval{Attach: c.which})).MessageSigner(),
				near.WithContext(client.WithApproval(t.Context(), client.Approval{Attach: c.which})).MessageSigner(),
			} {
				message := append(bytes.Clone(c.message), byte(i))
				_, err := crypto.SignMessage(signer, nil, message, c.hash)
				if got := r.attachedAt(r.Follower(), r.pending(err)); c.want && !bytes.Equal(got, message) || !c.want && got != nil {
					t.Errorf("case %d, %T: the approvers get %d bytes", i, signer, len(got))
				}
			}
		}
		digest := sha256.Sum256([]byte("one"))
		request := api.SignRequest{Key: "root", Inputs: [][]byte{digest[:]}, Hash: api.SHA256, Message: []byte("another")}
		if _, err := own.Do(t.Context(), api.KeySign, request, nil); !errors.Is(err, &api.Error{Code: api.CodeBadRequest}) {
			t.Errorf("a message with another digest: %v", err)
		}
	})
}
