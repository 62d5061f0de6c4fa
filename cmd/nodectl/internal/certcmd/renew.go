package certcmd

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"

	tags "golang.org/x/crypto/cryptobyte/asn1"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/pki/crl"
	"github.com/keycustodian/keycustodian/node/api"
)

// renewOrCrossSign implements --renew and --cross. Both reissue an existing certificate, the original: they copy it
// with a new validity period and sign the copy with key. If the original is the key's own root certificate, the copy
// is also stored with the key in the cluster, unless the key has an unrelated certificate.
func (f *signFlags) renewOrCrossSign(ctx context.Context, s *cli.Session, key *signer) error {
	original, err := f.readOriginal(ctx, s, key)
	if err != nil {
		return err
	}
	var chain certs.Chain
	issuer := original
	isOwnRoot := key.isKeyOf(original) && isSelfIssued(original)
	if !isOwnRoot {
		if chain, err = f.issuerChain(ctx, s, key); err != nil {
			return err
		}
		issuer = chain[0]
	}

	if !isOwnRoot && certs.CheckSignature(original.Raw, key.public) == nil { // also with --cross
		if err := checkNotRevoked(ctx, key, original); err != nil {
			return err
		}
	}

	// If --keep-serial is absent (autoKeepSerial), the serial number is retained only for a CA whose issued
	// certificates probably refer to it by that number.
	keepSerial := f.keepSerial || (f.autoKeepSerial && isReferencedBySerial(original))
	subject := original // the name and the key are unchanged
	r, err := newReissue(original, subject, issuer, keepSerial)
	if err != nil {
		return err
	}
	if err := f.amend(r); err != nil {
		return err
	}
	if isCA(original) {
		f.predecessor = original
	}
	build := r.builder(s.App, f.validFor)
	renewed, err := f.certify(ctx, s, key, chain, build)
	if err != nil || f.cross != "" {
		return err // nil after --cross, which stores nothing in the cluster
	}

	// The cluster may still store the previous certificate, in the chains of other keys or with the key that it
	// certifies. Only the signing key's own root is replaced automatically. In the other cases the user is notified.
	defer warnOfStaleChains(ctx, s, renewed)
	ref, stored := findStored(ctx, s, key, renewed.RawSubjectPublicKeyInfo)
	matchesStored := stored != nil && certs.SameSubjectAndKey(stored, renewed)
	if isOwnRoot {
		renewsStored := matchesStored && certs.IsIssuerOf(renewed, stored)
		return storeSelfSigned(ctx, s, key, renewed.Raw, renewsStored)
	}
	if matchesStored && certs.IsIssuerOf(issuer, stored) {
		s.App.Infof("note: %s still has an old certificate; store the new one with "+
			"nodectl key certificate show %s | nodectl key certificate set %[1]s RENEWED.crt -", ref, key.ref())
	}
	return nil
}

// checkNotRevoked returns an error if key has revoked c. A renewal would certify a key that may have been stolen.
func checkNotRevoked(ctx context.Context, key *signer, c *x509.Certificate) error {
	stored, err := key.fetchRevocations(ctx)
	if err != nil {
		return err
	}
	list, err := storedList(stored, key.version.Number)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(list.Entries, func(e crl.Entry) bool { return e.Serial.Cmp(c.SerialNumber) == 0 }) {
		return cli.WithHint("issue a new certificate with --csr",
			fmt.Errorf("cannot renew the certificate of %s: it is revoked", certs.Describe(c)))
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

	// criterion and hint describe the eligible certificates in an error.
	criterion := "that " + key.ref() + " has signed"
	hint := "specify the key version that issued the certificate. To sign another CA's certificate, use --cross"
	if f.cross != "" {
		criterion = "of a CA with another key"
		hint = "use --renew to renew the key's own root certificate, or --csr to sign a request"
	}

	var found certs.Chain
	for _, c := range all {
		var eligible bool
		if f.cross != "" {
			eligible = isCA(c) && !key.isKeyOf(c)
		} else if err := certs.CheckSignature(c.Raw, key.public); errors.Is(err, certs.ErrUnsupportedAlgorithm) {
			// The signature cannot be verified, so accept only the root that is stored with the key.
			criterion = "whose signature by " + key.ref() + " can be checked"
			hint = "if the signature uses an unsupported algorithm such as MD5, only the stored root can be renewed: " +
				"see nodectl key certificate show"
			_, stored := findStored(ctx, s, key, key.version.Public)
			eligible = c.Equal(stored) && certs.IsIssuerOf(c, c)
		} else {
			eligible = err == nil
		}
		if eligible && !found.Contains(c) {
			found = append(found, c)
		} else if len(all) > 1 {
			s.App.Infof("note: ignoring the certificate of %s", certs.Describe(c))
		}
	}
	if len(found) == 0 {
		return nil, cli.WithHint(hint, fmt.Errorf("%s has no certificate %s", path, criterion))
	} else if len(found) > 1 {
		return nil, cli.WithHint("specify a file that contains only one of them",
			fmt.Errorf("%s has %d certificates %s", path, len(found), criterion))
	}
	return found[0], nil
}

// amend applies --crl-url, --path-length, --permit-dns and --permit-ip to r. The last three can only narrow the
// original constraints.
func (f *issueFlags) amend(r *reissue) error {
	const tagDistributionPoint, tagFullName, tagURI = 0xa0, 0xa0, 0x86 // RFC 5280, section 4.2.1.13
	var points [][]byte
	for _, url := range f.crlURLs {
		name := encodeDER(tagFullName, encodeDER(tagURI, []byte(url)))
		points = append(points, encodeDER(tags.SEQUENCE, encodeDER(tagDistributionPoint, name)))
	}
	if points != nil {
		r.setExtension(extCRLDistributionPoints, "CRL distribution points", encodeDER(tags.SEQUENCE, points...))
	}

	// A negative MaxPathLen means that the original has no limit. f.pathLength is negative by default, which leaves
	// the original's limit unchanged.
	if c := r.original; c.IsCA && c.MaxPathLen >= 0 && f.pathLength > c.MaxPathLen {
		return usage.Errorf("--path-length cannot exceed the original certificate's limit of %d", c.MaxPathLen)
	} else if f.pathLength >= 0 {
		r.setCA(f.pathLength)
	}
	if len(f.permittedDNS) == 0 {
		return nil
	}
	constraints, err := f.nameConstraints(r.original.Extensions)
	if err != nil {
		return err
	}
	r.setExtension(extNameConstraints, "name constraints", constraints.Value)
	return nil
}

// findStored searches for a key version that has the given public key and a stored certificate. It returns the
// version's ref and certificate, or "" and nil.
func findStored(ctx context.Context, s *cli.Session, key *signer, public []byte) (string, *x509.Certificate) {
	for ref, v := range findVersions(ctx, s, key, public) {
		if v.Certificate == nil {
			continue
		}
		if _, chain, err := fetchChain(ctx, s, ref); err == nil {
			return ref, chain[0]
		}
	}
	return "", nil
}

// findVersions yields the key versions that have the given public key, with their refs. Nodes have no index of public
// keys, so the search is best effort. For a signing key named ca/root, it covers, in this order:
//
//  1. The versions of ca/root. If public is the signer's own public key, the search ends here.
//  2. The first page of the keys whose names begin with "ca/".
//  3. The first page of all keys that the caller may list.
func findVersions(ctx context.Context, s *cli.Session, key *signer, public []byte) iter.Seq2[string, api.KeyVersion] {
	return func(yield func(string, api.KeyVersion) bool) {
		page := api.Keys{Keys: []api.Key{key.key}}
		keyPrefix := key.key.Name[:strings.Index(key.key.Name, "/")+1]
		// Each iteration searches page, and then fetches the page for the next prefix: for ca/root, "ca/" and then "".
		for prefixes := slices.Compact([]string{keyPrefix, ""}); ; prefixes = prefixes[1:] {
			for _, k := range page.Keys {
				for _, v := range k.Versions {
					if bytes.Equal(v.Public, public) && !yield(fmt.Sprintf("%s@%d", k.Name, v.Number), v) {
						return
					}
				}
			}
			page = api.Keys{}
			if len(prefixes) == 0 || bytes.Equal(public, key.version.Public) ||
				s.Call(ctx, api.KeyList, api.KeyListQuery{Prefix: prefixes[0], Limit: 1000}, &page) != nil {
				return
			}
		}
	}
}
