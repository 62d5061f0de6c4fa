package certcmd

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestChainsWithAFormerCertificateAreNamed(t *testing.T) {
	_, key, _ := ed25519.GenerateKey(nil)
	_, other, _ := ed25519.GenerateKey(nil)
	issue := func(holder, issuer ed25519.PrivateKey) []byte {
		blank := new(x509.Certificate)
		der, err := x509.CreateCertificate(rand.Reader, blank, blank, holder.Public(), issuer)
		if err != nil {
			t.Fatal(err)
		}
		return der
	}
	renewed, _ := x509.ParseCertificate(issue(key, key))
	issuers := map[string][]byte{
		"renewed@1": renewed.Raw, "namesake@1": issue(other, other), "link@1": issue(key, other), "old@1": issue(key, key),
	}
	calls, version := 0, api.KeyVersion{Number: 1, Certificate: new(api.CertificateSummary)}
	fetch := func(ref string) (api.Certificate, error) {
		if calls++; issuers[ref] == nil {
			return api.Certificate{}, &api.Error{Code: api.CodeNotFound}
		}
		return api.Certificate{Chain: [][]byte{nil, issuers[ref]}}, nil
	}
	names := []string{"", "link", "namesake", "old", "renewed", ""}
	refs, err := findStaleChains(renewed, func(after string) (api.Keys, error) {
		name := names[slices.Index(names, after)+1]
		return api.Keys{Keys: []api.Key{{Name: name, Versions: []api.KeyVersion{version}}}, Next: name}, nil
	}, fetch)
	if err != nil || !slices.Equal(refs, []string{"old@1"}) {
		t.Error(refs, err)
	}
	for _, v := range []api.KeyVersion{version, {}} { // endless keys, with chains and without
		calls = 0
		_, err := findStaleChains(renewed, func(string) (api.Keys, error) {
			calls++
			return api.Keys{Keys: slices.Repeat([]api.Key{{Versions: []api.KeyVersion{v}}}, 1000), Next: "more"}, nil
		}, fetch)
		if err == nil || calls > maxSearchedPages+maxSearchedChains {
			t.Error(calls, err)
		}
	}
}
