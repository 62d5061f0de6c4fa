package pkcs11

// This file reads and changes the certificate chains that the cluster stores with key versions. A chain begins
// with the version's own certificate (the leaf), which is followed by its issuers.

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// storedChain is the cached chain of one key version. It is valid while the version shows the same digest.
type storedChain struct {
	digest string
	chain  certs.Chain
}

// fetchChains adds the chains of key's enabled versions to chains, from the cache where possible. A chain that
// cannot be parsed is reported, but does not cause an error.
func (t *token) fetchChains(ctx context.Context, key api.Key, chains map[string]storedChain) error {
	certifier, ok := t.config.Custodian.(agent.Certifier)
	for _, v := range key.Versions {
		if !ok || v.Certificate == nil || v.State != api.VersionEnabled {
			continue
		}
		ref := agent.Ref(key.Name, v.Number)
		t.mu.Lock()
		cached := t.chains[ref]
		t.mu.Unlock()
		if cached.digest == v.Certificate.Digest {
			chains[ref] = cached
			continue
		}
		der, err := certifier.Certificate(ctx, ref)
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

// changeReturnValues overrides defaultReturnValues for requests that change a key or its chain.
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

// setChain replaces the chain of the version ref, or removes it if chain is nil, and invalidates the cached lists.
func (a *application) setChain(ctx context.Context, ref string, chain certs.Chain) error {
	certifier, ok := a.config.Custodian.(agent.Certifier)
	if !ok {
		return refuse(ckrActionProhibited, "this token stores no certificates: put them into the agent's folder")
	}
	defer a.token.invalidateCache()
	_, err := certifier.SetCertificate(ctx, ref, chain.DER())
	return mapClusterError(err, changeReturnValues)
}

// storeCertificate stores the certificate in wanted and returns its handle. The effect on each key version is:
//
//   - If the certificate is for the version's public key, it becomes the leaf of a new chain.
//   - If it is the issuer of the last certificate in the version's chain, it is appended.
//   - If it renews an issuer in the chain, it replaces the older certificate.
//
// Programs can therefore write a chain one certificate at a time, starting with the leaf. A certificate that
// belongs in no chain is refused.
func (a *application) storeCertificate(x *exchange, wanted template) (uint64, error) {
	der, _ := wanted.value(ckaValue)
	added, err := certs.ParseCertificate(bytes.Clone(der))
	switch {
	case objectClass(wanted.numberOr(ckaClass, 0)) != ckoCertificate:
		return 0, refuse(ckrFunctionNotSupported,
			"programs can create only certificates: import keys with nodectl key import")
	case !wanted.boolOr(ckaToken, false) || wanted.boolOr(ckaTrusted, false):
		return 0, refuse(ckrTemplateInconsistent,
			"a certificate for one session, or a trusted one: the token keeps only the chains of its keys")
	case err != nil:
		return 0, refuse(ckrAttributeValueInvalid, "CKA_VALUE: %v", err)
	}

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

	used := false
	unusedErr := refuse(ckrAttributeValueInvalid,
		"the certificate of %s is for no key of the token, and continues no chain: write the key's own first",
		certs.QuotedSubject(added))
	for _, key := range list.objects {
		if key.class() != ckoPrivateKey || key.duplicate {
			continue
		}
		public, _ := key.value(ckaPublicKeyInfo)
		current, isLeaf := list.chains[key.ref].chain, bytes.Equal(public, added.RawSubjectPublicKeyInfo)
		if isLeaf {
			current = nil
		} else if len(current) == 0 || !certs.CanExtend(current, added) {
			// If one chain's renewal is refused, for example for lack of permission, continue with the others.
			inChain, err := a.renewIssuer(x, key.ref, current, added)
			if value := returnValueOf(err); value == ckrActionProhibited || value == ckrAttributeValueInvalid {
				a.config.report("certificates", key.ref, err)
				unusedErr = err
			} else if err != nil {
				return 0, err
			}
			used = used || inChain
			continue
		}
		x.markForReport(key.ref)
		chain := append(slices.Clip(current), added).Extend(known)
		if err := a.setChain(x, key.ref, chain); err != nil {
			return 0, err
		}
		used = true
		if isLeaf {
			if err := a.adoptCertificateLabel(x, key, wanted); err != nil {
				return 0, err
			}
		}
	}
	if !used {
		return 0, unusedErr
	}
	return a.token.handleOf(x, added)
}

// renewIssuer stores chain with c in place of the same issuer's older certificate, if there is one. It reports
// whether the stored chain now contains c.
func (a *application) renewIssuer(x *exchange, ref string, chain certs.Chain, c *x509.Certificate) (bool, error) {
	renewed, err := chain.ReplaceIssuer(c)
	if err != nil {
		return false, refuse(ckrAttributeValueInvalid,
			"the certificate of %s does not renew the chain of %s: %v; nodectl key certificate set replaces a chain",
			certs.Describe(c), ref, err)
	}
	if renewed == nil {
		return chain.Contains(c), nil
	}
	x.markForReport(ref)
	err = a.setChain(x, ref, renewed)
	return err == nil, err
}

// handleOf returns the handle of a certificate that has just been stored.
func (t *token) handleOf(ctx context.Context, c *x509.Certificate) (uint64, error) {
	found, err := t.find(ctx, template{{ckaValue, c.Raw}}, t.invalidateCache())
	if err == nil && len(found) == 0 {
		err = refuse(ckrDeviceError, "the certificate of %s was stored, and is not there now", certs.QuotedSubject(c))
	}
	if err != nil {
		return 0, err
	}
	return found[0], nil
}

// removeCertificate removes the chain whose leaf is o, and records the removal for withRollback.
//
// Destroying an issuer succeeds without effect, because keytool does so in the middle of a renewal. An issuer
// disappears with the last chain or file that contains it.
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
	wasIssuer := func(r *removedChain) bool { return r.chain[1:].Contains(o.certificate) }
	if o.labels == nil || slices.ContainsFunc(a.recentRemovals(), wasIssuer) {
		return nil
	}
	if slices.ContainsFunc(list.objects, func(other *object) bool { return other.identity == o.identity }) {
		return refuse(ckrActionProhibited,
			"programs cannot destroy a key's certificate that is not stored with the key")
	}
	return nil
}
