package certcmd

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/api"
)

// Nodes have no index of issuers, so findStaleChains scans the keys. These constants bound the scan.
const maxSearchedPages, maxSearchedChains = 20, 500

// warnOfStaleChains warns about key versions whose stored chains still contain a previous certificate of a renewed
// CA. The command has already done its work, so a failed search causes only a warning.
func warnOfStaleChains(ctx context.Context, s *cli.Session, renewed *x509.Certificate) {
	if !isCA(renewed) {
		return
	}
	refs, err := findStaleChains(renewed,
		func(after string) (page api.Keys, err error) {
			err = s.Call(ctx, api.KeyList, api.KeyListQuery{After: after, Limit: 1000}, &page)
			return page, err
		},
		func(ref string) (found api.Certificate, err error) {
			err = s.Call(ctx, api.KeyCertificateShow, api.KeyQuery{Key: ref}, &found)
			return found, err
		})
	if len(refs) > 0 {
		s.App.Infof("warning: these chains still contain an old certificate of %s: %s; update each with "+
			"nodectl key certificate show NAME | nodectl key certificate set NAME - RENEWED.crt",
			certs.QuotedSubject(renewed), strings.Join(refs, ", "))
	}
	if err != nil {
		s.App.Infof("warning: could not search all stored chains for old certificates of %s: %v. "+
			"Other keys may still have an old certificate in their chains: "+
			"check those that this CA certified with nodectl key certificate show NAME --text",
			certs.QuotedSubject(renewed), err)
	}
}

// findStaleChains returns the key versions, as NAME@VERSION, whose issuers include a different certificate with the
// subject and key of renewed. list returns a page of keys, and fetch returns a version's chain, leaf first.
// On an error, findStaleChains also returns the versions found so far.
func findStaleChains(renewed *x509.Certificate, list func(after string) (api.Keys, error),
	fetch func(ref string) (api.Certificate, error)) (refs []string, err error) {
	// A root can also have a cross-certificate, with the same subject and key. Neither replaces the other, so a
	// certificate is stale only if it and renewed are both self-signed, or neither is.
	isStale := func(der []byte) bool {
		c, err := certs.ParseCertificate(der)
		return err == nil && certs.SameSubjectAndKey(c, renewed) && !c.Equal(renewed) &&
			certs.IsIssuerOf(c, c) == certs.IsIssuerOf(renewed, renewed)
	}

	var page api.Keys
	fetched := 0
	for range maxSearchedPages {
		if page, err = list(page.Next); err != nil {
			return refs, err
		}
		for _, key := range page.Keys {
			for _, v := range key.Versions {
				if v.Certificate == nil {
					continue
				}
				ref := fmt.Sprintf("%s@%d", key.Name, v.Number)
				if fetched++; fetched > maxSearchedChains {
					return refs, fmt.Errorf("the search stopped before %s, at its limit of %d chains",
						ref, maxSearchedChains)
				}
				found, err := fetch(ref)
				if err != nil && !errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
					return refs, err
				}
				if len(found.Chain) > 1 && slices.ContainsFunc(found.Chain[1:], isStale) {
					refs = append(refs, ref)
				}
			}
		}
		if page.Next == "" {
			return refs, nil
		}
	}
	return refs, fmt.Errorf("there are too many keys: the search stopped after %s", page.Next)
}
