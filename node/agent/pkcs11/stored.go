package pkcs11

// This file has the certificates that are stored in the cluster, and how programs change them.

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

// storedChain is the chain of one version. It is asked for again only when its digest has changed.
type storedChain struct {
	digest string
	chain  certs.Chain
}

// fetchChains adds the chains of a key's usable versions to now.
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
		if errors.Is(err, &api.Error{Code: api.CodeNotFound}) { // it was removed since the list was made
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

func (a *application) setChain(ctx context.Context, ref string, chain certs.Chain) error {
	certifier, ok := a.config.Custodian.(agent.Certifier)
	if !ok {
		return refuse(ckrActionProhibited, "this token stores no certificates: put them into the agent's folder")
	}
	defer a.token.invalidateCache()
	_, err := certifier.SetCertificate(ctx, ref, chain.DER())
	return mapClusterError(err, changeReturnValues)
}

// storeCertificate makes a certificate that of its key, and the next one of each chain whose last certificate it has
// issued. So programs can write a chain one by one, from the key's own on. An issuer's renewed certificate replaces
// the older one in each chain. It returns the certificate's handle.
func (a *application) storeCertificate(x *exchange, wanted template) (uint64, error) {
	der, _ := wanted.value(ckaValue)
	added, err := certs.ParseCertificate(bytes.Clone(der))
	switch {
	case objectClass(wanted.numberOr(ckaClass, 0)) != ckoCertificate:
		return 0, refuse(ckrFunctionNotSupported, "programs can create only certificates: import keys with nodectl key import")
	case !wanted.boolOr(ckaToken, false) || wanted.boolOr(ckaTrusted, false):
		return 0, refuse(ckrTemplateInconsistent, "a certificate for one session, or a trusted one: the token keeps only the chains of its keys")
	case err != nil:
		return 0, refuse(ckrAttributeValueInvalid, "CKA_VALUE: %v", err)
	}
	list, err := a.token.listUncached(x)
	if err != nil {
		return 0, err
	}
	var known []*x509.Certificate // programs do not write the issuers that the token has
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
			// One chain that cannot be renewed, as for lack of a right, does not stop the others.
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
		if used = true; isLeaf {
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

// renewIssuer replaces an issuer's older certificate in a chain, and reports whether the chain now has c.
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

// removeCertificate removes the chain that a certificate begins. An issuer goes with the last chain that has it.
// Destroying an issuer succeeds without effect, because keytool does so in the middle of a renewal.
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
		return refuse(ckrActionProhibited, "programs cannot destroy a key's certificate that is not stored with the key")
	}
	return nil
}
