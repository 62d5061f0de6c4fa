package pkcs11

// This file reads and changes the certificate chains that the cluster stores with key versions. A chain begins
// with the version's own certificate (the leaf), which is followed by its issuers. PKCS #11 has no chains, so
// programs create and destroy single certificates, which the token translates into changes of whole chains.
// A ref identifies a key version as NAME@VERSION.
//
// An application is one connected program. An exchange, x, is its current PKCS #11 call, and also serves as that
// call's context. x.markForReport causes the call's outcome to be logged.

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// storedChain is the cached chain of one key version. It is valid for as long as the version's Certificate.Digest,
// as listed by the cluster, equals digest.
type storedChain struct {
	digest string
	chain  certs.Chain
}

// fetchChains adds the chains of key's enabled versions to chains, from the cache where possible. A chain that
// cannot be parsed is reported, but does not cause an error.
func (t *token) fetchChains(ctx context.Context, key api.Key, chains map[string]storedChain) error {
	for _, v := range key.Versions {
		if v.Certificate == nil || v.State != api.VersionEnabled {
			continue
		}
		ref := custodian.Ref(key.Name, v.Number)
		t.mu.Lock()
		cached := t.chains[ref]
		t.mu.Unlock()
		if cached.digest == v.Certificate.Digest {
			chains[ref] = cached
			continue
		}
		der, err := t.config.Custodian.Certificate(ctx, ref)
		if errors.Is(err, &api.Error{Code: api.CodeNotFound}) { // the chain was removed after the key was listed
			continue
		}
		if err != nil {
			return err
		}
		chain, err := certs.ParseChain(v.Public, der)
		if err != nil {
			t.config.report("certificates", ref, err)
		}
		chains[ref] = storedChain{v.Certificate.Digest, chain}
	}
	return nil
}

// changeReturnValues maps the cluster's error codes to PKCS #11 return values, for requests that change a key or
// its chain. It takes precedence over defaultReturnValues.
var changeReturnValues = map[api.Code]returnValue{
	api.CodeForbidden:       ckrActionProhibited,
	api.CodeUnauthenticated: ckrActionProhibited,
	api.CodeNotAllowed:      ckrActionProhibited,
	api.CodeUnapproved:      ckrActionProhibited,
	api.CodeWrongState:      ckrActionProhibited,
	api.CodeBadRequest:      ckrAttributeValueInvalid,
	api.CodeTooLarge:        ckrAttributeValueInvalid,
	api.CodeNotFound:        ckrObjectHandleInvalid,
}

// setChain replaces the chain of the version ref, or removes it if chain is nil. Whether or not the request
// succeeds, it invalidates the token's cached lists of objects.
func (a *application) setChain(ctx context.Context, ref string, chain certs.Chain) error {
	defer a.token.invalidateCache()
	_, err := a.config.Custodian.SetCertificate(ctx, ref, chain.DER())
	return mapClusterError(err, changeReturnValues)
}

// storeCertificate validates the template of C_CreateObject, stores its certificate and returns the new handle.
func (a *application) storeCertificate(x *exchange, attributes template) (uint64, error) {
	switch {
	case objectClass(attributes.numberOr(ckaClass, 0)) != ckoCertificate:
		return 0, refuse(ckrFunctionNotSupported, "C_CreateObject supports only certificates: %s",
			hints.For(cause.CannotImport))
	case !attributes.boolOr(ckaToken, false) || attributes.boolOr(ckaTrusted, false):
		return 0, refuse(ckrTemplateInconsistent,
			"the token stores only its keys' certificate chains: CKA_TOKEN must be true and CKA_TRUSTED must be false")
	}
	der, _ := attributes.value(ckaValue)
	added, err := certs.ParseCertificate(bytes.Clone(der))
	if err != nil {
		return 0, refuse(ckrAttributeValueInvalid, "CKA_VALUE: %v", err)
	}
	return a.addToChains(x, added, attributes)
}

// addToChains adds a certificate to every chain in which it belongs, and returns the certificate's handle.
// The effect on each key version is:
//
//   - If the certificate is for the version's public key, it becomes the leaf of a new chain. A key that
//     was generated without an ID or label also receives the CKA_LABEL in attributes.
//   - If it is the issuer of the last certificate in the version's chain, it is appended.
//   - If it renews an issuer in the chain, it replaces the older certificate.
//
// Programs can therefore write a chain one certificate at a time, starting with the leaf. A certificate that
// belongs in no chain is refused.
func (a *application) addToChains(x *exchange, added *x509.Certificate, attributes template) (uint64, error) {
	list, err := a.token.listUncached(x)
	if err != nil {
		return 0, err
	}
	// Programs do not write issuers that the token already contains, so new chains are completed from those.
	var known []*x509.Certificate
	for _, o := range list.objects {
		if o.certificate != nil {
			known = append(known, o.certificate)
		}
	}

	stored := false
	notStoredErr := refuse(ckrAttributeValueInvalid,
		"the certificate of %s matches no key in the token and extends no stored chain: "+
			"store the key's own certificate first",
		certs.QuotedSubject(added))
	for _, key := range list.objects {
		if key.class() != ckoPrivateKey || key.duplicate {
			continue // visit each version once; a duplicate is the same private key under another label or ID
		}
		public, _ := key.value(ckaPublicKeyInfo)
		chain := list.chains[key.ref].chain
		switch {
		case bytes.Equal(public, added.RawSubjectPublicKeyInfo): // a new leaf
			x.markForReport(key.ref)
			if err := a.setChain(x, key.ref, certs.Chain{added}.Extend(known)); err != nil {
				return 0, err
			}
			if err := a.adoptCertificateLabel(x, key, attributes); err != nil {
				return 0, err
			}
			stored = true
		case len(chain) > 0 && certs.CanExtend(chain, added): // the next issuer
			x.markForReport(key.ref)
			if err := a.setChain(x, key.ref, append(slices.Clip(chain), added).Extend(known)); err != nil {
				return 0, err
			}
			stored = true
		default: // a renewed issuer, or a certificate that does not change this chain
			inChain, err := a.renewIssuer(x, key.ref, chain, added)
			// If one chain's renewal is refused, for example for lack of permission, continue with the others.
			if value := returnValueOf(err); value == ckrActionProhibited || value == ckrAttributeValueInvalid {
				a.config.report("certificates", key.ref, err)
				notStoredErr = err
			} else if err != nil {
				return 0, err
			}
			stored = stored || inChain
		}
	}
	if !stored {
		return 0, notStoredErr
	}
	return a.token.handleOf(x, added)
}

// renewIssuer stores chain with c in place of the same issuer's older certificate, if there is one. It reports
// whether the stored chain now contains c.
func (a *application) renewIssuer(x *exchange, ref string, chain certs.Chain, c *x509.Certificate) (bool, error) {
	renewed, err := chain.ReplaceIssuer(c)
	if err != nil {
		return false, refuse(ckrAttributeValueInvalid, "the certificate of %s does not renew the chain of %s: %v; %s",
			certs.Describe(c), ref, err, hints.For(cause.ChainNotRenewed))
	}
	if renewed == nil { // there is nothing to replace
		return chain.Contains(c), nil
	}
	x.markForReport(ref)
	err = a.setChain(x, ref, renewed)
	return err == nil, err
}

// handleOf returns the handle of a certificate that has just been stored.
func (t *token) handleOf(ctx context.Context, c *x509.Certificate) (uint64, error) {
	invalidatedAt := t.invalidateCache()
	found, err := t.find(ctx, template{{ckaValue, c.Raw}}, invalidatedAt)
	if err != nil {
		return 0, err
	}
	if len(found) == 0 {
		return 0, refuse(ckrDeviceError, "the certificate of %s was stored, but the token does not list it: %s",
			certs.QuotedSubject(c), hints.For(cause.ChainNotListed))
	}
	return found[0], nil
}

// removeCertificate removes the chain whose leaf is o. It records the removal, so that withRollback can restore
// the chain if the program's next change fails.
//
// Destroying an issuer's certificate succeeds without effect, because Java's keytool destroys issuers in the middle
// of a renewal. The token lists an issuer for as long as a chain or one of the agent's certificate files contains it.
func (a *application) removeCertificate(x *exchange, o *object) error {
	list, err := a.token.listUncached(x)
	if err != nil {
		return err
	}
	for ref, stored := range list.chains {
		if len(stored.chain) > 0 && stored.chain[0].Equal(o.certificate) {
			x.markForReport(ref)
			if err := a.setChain(x, ref, nil); err != nil {
				return err
			}
			a.recordRemoval(ref, stored.chain)
			return nil
		}
	}

	// o is no chain's leaf. It counts as an issuer if it is for no key of the token (and so has no labels), or
	// if it was an issuer in a chain that the application has just removed.
	wasIssuer := func(r *removedChain) bool { return r.chain[1:].Contains(o.certificate) }
	if o.labels == nil || slices.ContainsFunc(a.recentRemovals(), wasIssuer) {
		return nil
	}
	// If a key's certificate is still listed, it has another source, such as a file. Otherwise it is already gone.
	if slices.ContainsFunc(list.objects, func(other *object) bool { return other.identity == o.identity }) {
		return refuse(ckrActionProhibited,
			"cannot delete the certificate through PKCS #11: it is not stored with the key, "+
				"and may come from the agent's certificate directory; if so, move its file out of that directory")
	}
	return nil
}
