package certcmd

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"encoding/asn1"
	"errors"
	"fmt"
	"slices"
	"strings"

	tags "golang.org/x/crypto/cryptobyte/asn1"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/api"
)

// renewOrCrossSign implements --renew and --cross. A renewal of the key's own root is also stored, unless the key has
// an unrelated certificate.
func (f *signFlags) renewOrCrossSign(ctx context.Context, s *cli.Session, key *signer) error {
	original, err := f.readOriginal(ctx, s, key)
	if err != nil {
		return err
	}
	var chain certs.Chain
	issuer := original
	if !key.isKeyOf(original) || !isSelfIssued(original) {
		if chain, err = f.issuerChain(ctx, s, key); err != nil {
			return err
		}
		issuer = chain[0]
	}

	r, err := newReissue(original, original, issuer, f.keepSerial || (f.autoKeepSerial && namedBySerial(original)))
	if err != nil {
		return err
	}
	if err := f.amend(r); err != nil {
		return err
	}
	c, err := f.certify(ctx, s.App, key, chain, r.builder(s.App, f.validFor))
	if err != nil || f.cross != "" {
		return err
	}

	defer warnOfStaleChains(ctx, s, c)
	ref, stored := findStored(ctx, s, key, c.RawSubjectPublicKeyInfo)
	if issuer == original {
		renewsStored := stored != nil && certs.SameSubjectAndKey(stored, c) && certs.IsIssuerOf(c, stored)
		return storeSelfSigned(ctx, s, key, c.Raw, renewsStored)
	}
	if stored != nil && certs.SameSubjectAndKey(stored, c) && certs.IsIssuerOf(issuer, stored) {
		s.App.Infof("note: %s still has a former certificate; store the new one with "+
			"nodectl key certificate show %s | nodectl key certificate set %[1]s RENEWED.crt -", ref, key.ref())
	}
	return nil
}

// readOriginal returns the certificate to reissue from the file of --renew or --cross. Exactly one must be eligible:
// for --renew, a certificate that key has signed, and for --cross, the certificate of a CA with a different key.
func (f *signFlags) readOriginal(ctx context.Context, s *cli.Session, key *signer) (*x509.Certificate, error) {
	path := cmp.Or(f.renew, f.cross)
	all, err := ReadCertificates(ctx, s.App, path)
	if err != nil {
		return nil, err
	}
	which, hint := "that "+key.ref()+" has signed", "name the key version that issued it; --cross signs another CA's"
	eligible := func(c *x509.Certificate) bool {
		if err := certs.CheckSignature(c.Raw, key.public); !errors.Is(err, certs.ErrUnsupportedAlgorithm) {
			return err == nil
		}
		// The signature cannot be verified, so accept only the root that is stored with the key.
		which = "whose signature by " + key.ref() + " can be checked"
		hint = "with an algorithm such as MD5 only the stored root is renewed: see nodectl key certificate show"
		_, stored := findStored(ctx, s, key, key.version.Public)
		return c.Equal(stored) && certs.IsIssuerOf(c, c)
	}
	if f.cross != "" {
		which, hint = "of a CA with another key", "--renew signs the key's own root again, and --csr signs a request"
		eligible = func(c *x509.Certificate) bool { return isCA(c) && !key.isKeyOf(c) }
	}

	var found certs.Chain
	for _, c := range all {
		if eligible(c) && !found.Contains(c) {
			found = append(found, c)
		} else if len(all) > 1 {
			s.App.Infof("note: the certificate of %s is left out", certs.Describe(c))
		}
	}
	if len(found) == 0 {
		return nil, cli.WithHint(hint, fmt.Errorf("%s has no certificate %s", path, which))
	} else if len(found) > 1 {
		return nil, cli.WithHint("give a file with only one",
			fmt.Errorf("%s has %d certificates %s", path, len(found), which))
	}
	return found[0], nil
}

// amend applies --crl-url, --path-length and --permit-dns to r. The last two can only narrow the original
// constraints.
func (f *issueFlags) amend(r *reissue) error {
	var points, permitted [][]byte
	for _, url := range f.crlURLs {
		// The tags are distributionPoint [0], fullName [0] and uniformResourceIdentifier [6].
		points = append(points, encode(tags.SEQUENCE, encode(0xa0, encode(0xa0, encode(0x86, []byte(url))))))
	}
	if points != nil {
		r.setExtension(31, "CRL distribution points", false, encode(tags.SEQUENCE, points...))
	}

	if c := r.original; c.IsCA && c.MaxPathLen >= 0 && f.pathLength > c.MaxPathLen {
		return cli.UsageErrorf("--path-length can only narrow the certificate's own, which is %d", c.MaxPathLen)
	} else if f.pathLength >= 0 {
		r.setCA(f.pathLength)
	}

	for _, domain := range f.permitted {
		covers := func(has string) bool {
			return has == "" || strings.EqualFold(has, domain) ||
				strings.HasSuffix(strings.ToLower(domain), "."+strings.ToLower(strings.TrimPrefix(has, ".")))
		}
		if has := r.original.PermittedDNSDomains; len(has) > 0 && !slices.ContainsFunc(has, covers) {
			return cli.UsageErrorf("--permit-dns can only narrow the certificate's own domains, which are %q", has)
		}
		permitted = append(permitted, encode(tags.SEQUENCE, encode(0x82, []byte(domain)))) // 0x82 is dNSName [2]
	}
	if permitted == nil {
		return nil
	}

	// Preserve the excluded subtrees, and the permitted subtrees for other kinds of name.
	var original struct {
		Permitted []asn1.RawValue `asn1:"optional,tag:0"`
		Excluded  asn1.RawValue   `asn1:"optional,tag:1"`
	}
	for _, e := range r.original.Extensions {
		if e.Id.Equal(certnames.OIDNameConstraints) {
			if _, err := asn1.Unmarshal(e.Value, &original); err != nil {
				return cli.UsageErrorf("--permit-dns: the certificate's name constraints cannot be read: %v", err)
			}
		}
	}
	for _, subtree := range original.Permitted {
		if !bytes.HasPrefix(subtree.Bytes, []byte{0x82}) { // not a dNSName
			permitted = append(permitted, subtree.FullBytes)
		}
	}
	r.setExtension(30, "name constraints", true,
		encode(tags.SEQUENCE, encode(0xa0, permitted...), original.Excluded.FullBytes))
	return nil
}

// findStored searches for a key version that has the given public key and a stored certificate. It returns the
// version's ref and certificate, or "" and nil. Nodes have no index of public keys, so the search is best effort. It
// covers the signer's key and then, unless public is the signer's own, one page of the keys with the same first path
// element and one page of all keys that the caller may list.
func findStored(ctx context.Context, s *cli.Session, key *signer, public []byte) (string, *x509.Certificate) {
	page := api.Keys{Keys: []api.Key{key.key}}
	keyPrefix := key.key.Name[:strings.Index(key.key.Name, "/")+1]
	for prefixes := slices.Compact([]string{keyPrefix, ""}); ; prefixes = prefixes[1:] {
		for _, k := range page.Keys {
			for _, v := range k.Versions {
				if v.Certificate != nil && bytes.Equal(v.Public, public) {
					ref := fmt.Sprintf("%s@%d", k.Name, v.Number)
					if _, chain, err := fetchChain(ctx, s, ref); err == nil {
						return ref, chain[0]
					}
				}
			}
		}
		page = api.Keys{}
		if len(prefixes) == 0 || bytes.Equal(public, key.version.Public) ||
			s.Call(ctx, api.KeyList, api.KeyListQuery{Prefix: prefixes[0], Limit: 1000}, &page) != nil {
			return "", nil
		}
	}
}
