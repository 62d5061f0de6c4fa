package pkcs11

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestARefusalRestoresTheRemovedChain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		backend := custodian.FromClient(nodetest.Start(t, 1).Client())
		key, err := backend.CreateKey(t.Context(), api.KeyCreateRequest{Name: "www", Type: "ecdsa-p256"})
		noError(t, err)
		own, issuer := certificatesFor(t, key.Versions[0].Public)
		renewed, _ := certificatesFor(t, key.Versions[0].Public)
		for name, test := range map[string]struct {
			meanwhile func()
			want      [][]byte
		}{
			"at once":    {func() {}, [][]byte{own, issuer}},
			"much later": {func() { virtualtime.Sleep(2 * rollbackTTL) }, nil},
			"replaced": {func() { backend.SetCertificate(t.Context(), "www", [][]byte{renewed}) },
				[][]byte{renewed}},
		} {
			_, err := backend.SetCertificate(t.Context(), "www", [][]byte{own, issuer})
			noError(t, err)
			c, session := connect(t, serverOf(t, Config{Custodian: backend}), 2)
			destroyed := c.destroy(session, c.one(session, attribute{ckaValue, own}))
			test.meanwhile()
			written := c.write(session, []byte("rubbish"))
			if destroyed != ckrOK || written != ckrAttributeValueInvalid {
				t.Fatal(name, destroyed, written)
			}
			if got, err := backend.Certificate(t.Context(), "www"); !slices.EqualFunc(got, test.want, bytes.Equal) {
				t.Errorf("%s: unexpected chain of %d certificates: %v", name, len(got), err)
			}
		}

		// To overwrite an entry, Java destroys its certificate and its key, and then writes the new objects.
		_, err = backend.SetCertificate(t.Context(), "www", [][]byte{own})
		noError(t, err)
		var log strings.Builder
		report := func(_, _ string, err error) { fmt.Fprintln(&log, err) }
		c, session := connect(t, serverOf(t, Config{Custodian: backend, Report: report}), 2)
		c.destroy(session, c.one(session, attribute{ckaValue, own}))
		c.destroy(session, c.one(session, attribute{ckaClass, number(ckoPrivateKey)}))
		c.write(session, nil)
		key, err = backend.Key(t.Context(), "www")
		if err != nil || key.Versions[0].Certificate == nil || !strings.Contains(log.String(), "key undelete www@1") {
			t.Errorf("%+v, %v, with the log:\n%s", key, err, &log)
		}
	})
}

func TestRollbackAfterOtherFailures(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		backend := custodian.FromClient(nodetest.Start(t, 1).Client())
		key, err := backend.CreateKey(t.Context(), api.KeyCreateRequest{Name: "www", Type: "ecdsa-p256"})
		noError(t, err)
		own, _ := certificatesFor(t, key.Versions[0].Public)
		chain, err := certs.ParseChain(key.Versions[0].Public, [][]byte{own})
		noError(t, err)
		a := &application{Server: serverOf(t, Config{Custodian: backend})}
		remove := func() {
			noError(t, a.setChain(t.Context(), "www@1", nil))
			a.recordRemoval("www@1", chain)
		}
		failCall := func(ctx context.Context, number uint32, scenario string) {
			calls[number].handler(a, &exchange{Context: ctx}) // fails, because it has no session
			if _, err := backend.Certificate(t.Context(), "www"); err != nil {
				t.Errorf("%s: the chain was not restored: %v", scenario, err)
			}
		}
		const createObject, generateKeyPair = 20, 59

		remove()
		failCall(t.Context(), generateKeyPair, "refused generation")

		remove()
		cancelled, cancel := context.WithCancel(t.Context())
		cancel()
		failCall(cancelled, createObject, "interrupted program")

		overlapping := withRollback(func(*application, *exchange) error { remove(); return ckrDeviceError })
		overlapping(a, &exchange{Context: t.Context()})
		failCall(t.Context(), createObject, "removal during another session's failure")
	})
}
