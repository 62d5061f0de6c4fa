package certs

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"encoding/asn1"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/pki/certnames"
)

// One set of certificates can contain several chains for a key, because a CA may have been renewed, or certified by
// several other CAs (cross-signed). This file searches for the best chain. A root is a self-signed certificate.
//
// Signatures are checked through a [verifier], which caches the results. Checks on some curves are slow, so a
// verifier performs only maxSlowLinks of those. It is then exhausted, and fails every check that is not cached.

const (
	// maxAlternatives bounds a search, since cross-signatures allow exponentially many chains.
	maxAlternatives = 64
	// clockSkew is how long before its NotBefore a certificate counts as valid, since its issuer's clock may be ahead.
	clockSkew = 5 * time.Minute
)

// IsIssuerOf reports whether issuer has the name and the key of c's issuer. If the signature cannot be
// checked ([ErrUnsupportedAlgorithm]), a matching name suffices.
func IsIssuerOf(issuer, c *x509.Certificate) bool { return new(verifier).issued(issuer, c) }

// IsCAWithUsage reports whether c is a CA certificate that permits usage. As in OpenSSL, a root needs no basic
// constraints if it is older than version 3 or has key usages, and a CA without key usages permits all of them.
func IsCAWithUsage(c *x509.Certificate, usage x509.KeyUsage) bool {
	return new(verifier).isCAWithUsage(c, usage)
}

func (v *verifier) isCAWithUsage(c *x509.Certificate, usage x509.KeyUsage) bool {
	isLegacyRoot := !c.BasicConstraintsValid && (c.Version < 3 || c.KeyUsage != 0) && v.isSelfSigned(c)
	return (c.IsCA || isLegacyRoot) && (c.KeyUsage == 0 || c.KeyUsage&usage != 0)
}

// SameSubjectAndKey reports whether two certificates have the same subject and the same key.
func SameSubjectAndKey(a, b *x509.Certificate) bool {
	return bytes.Equal(a.RawSubjectPublicKeyInfo, b.RawSubjectPublicKeyInfo) &&
		certnames.EqualDN(a.RawSubject, b.RawSubject)
}

// BuildChain builds the chain for public, a SubjectPublicKeyInfo in DER, from certificates in any order. It returns
// the unused certificates as others.
//
// The leaf is the key's first currently valid certificate (its first certificate, if none is valid), or a renewal
// of that certificate. Among several chains, BuildChain prefers the one with the fewest [Chain.Problems], then one
// that reaches a root, then the one that expires last. It fails if the search requires too many slow signature checks.
func BuildChain(public []byte, all []*x509.Certificate) (chain Chain, others []*x509.Certificate, err error) {
	leaves := slices.DeleteFunc(slices.Clone(all), func(c *x509.Certificate) bool {
		return !bytes.Equal(c.RawSubjectPublicKeyInfo, public)
	})
	switch {
	case len(leaves) == 0 && len(all) == 1:
		return nil, nil, fmt.Errorf("the certificate of %s is for another key", QuotedSubject(all[0]))
	case len(leaves) == 0:
		return nil, nil, fmt.Errorf("none of the %d certificates is for this key: "+
			"include the certificate that was issued for this key version", len(all))
	}

	s := newSearch(all)
	isValidNow := func(c *x509.Certificate) bool { return Chain{c}.Problems(s.now) == nil }
	leaf := leaves[max(0, slices.IndexFunc(leaves, isValidNow))] // leaves[0] if none is valid
	isLeafOrRenewal := func(c *x509.Certificate) bool {
		return SameSubjectAndKey(c, leaf) && s.sameIssuer(c, leaf) && !c.NotBefore.Before(leaf.NotBefore)
	}
	chain = s.bestChain(nil, isLeafOrRenewal)
	if s.isExhausted() {
		return nil, nil, errTooManyLinks
	}
	return chain, slices.DeleteFunc(slices.Clone(all), chain.Contains), nil
}

// sameIssuer reports whether two certificates with the same subject and key name the same issuing CA.
func (v *verifier) sameIssuer(a, b *x509.Certificate) bool {
	return certnames.EqualDN(a.RawIssuer, b.RawIssuer) && !keyIDsConflict(a.AuthorityKeyId, b.AuthorityKeyId) &&
		v.isSelfSigned(a) == v.isSelfSigned(b)
}

// Contains reports whether a certificate is in the chain.
func (chain Chain) Contains(c *x509.Certificate) bool { return slices.ContainsFunc(chain, c.Equal) }

// Extend returns the chain followed by the further issuers that [BuildChain] would choose from all.
// If the search requires too many slow signature checks, it returns the best chain found until then.
func (chain Chain) Extend(all []*x509.Certificate) Chain { return newSearch(all).extend(chain) }

// CanExtend reports whether c can be appended to chain, which must not be empty. c must have issued the last
// certificate, which must not be a root. c must also not lead back into the chain, as happens when two CA keys
// have certified each other.
func CanExtend(chain Chain, c *x509.Certificate) bool { return new(verifier).canExtend(chain, c) }

func (v *verifier) canExtend(chain Chain, c *x509.Certificate) bool {
	last := chain[len(chain)-1]
	loops := func(existing *x509.Certificate) bool { return SameSubjectAndKey(existing, c) || v.issued(existing, c) }
	continuesChain := v.issued(c, last) && !v.isSelfSigned(last)
	// Exhaustion is tested last, because an exhausted verifier may have missed a loop.
	return continuesChain && !slices.ContainsFunc(chain, loops) && !v.isExhausted()
}

// search holds the state of a depth-first search for the best chain.
type search struct {
	verifier
	all          []*x509.Certificate // the candidates, newest first
	alternatives int                 // how many branches were explored after the first one at their position
	now          time.Time
}

func newSearch(all []*x509.Certificate) *search {
	sorted := slices.SortedStableFunc(slices.Values(all), newestFirst)
	return &search{all: slices.CompactFunc(sorted, (*x509.Certificate).Equal), now: time.Now()}
}

func newestFirst(a, b *x509.Certificate) int {
	return cmp.Or(b.NotAfter.Compare(a.NotAfter), b.NotBefore.Compare(a.NotBefore))
}

func (s *search) extend(chain Chain) Chain {
	return s.bestChain(chain, func(c *x509.Certificate) bool { return s.canExtend(chain, c) })
}

// bestChain returns the best chain that continues start with a certificate for which isCandidate is true, or start
// if there is none. Once the search has explored maxAlternatives, it follows only the first candidate.
func (s *search) bestChain(start Chain, isCandidate func(*x509.Certificate) bool) Chain {
	best := start
	for _, c := range s.all {
		isAlternative := len(best) > len(start) // an earlier candidate has already continued start
		if (isAlternative && s.alternatives >= maxAlternatives) || !isCandidate(c) {
			continue
		}
		if isAlternative {
			s.alternatives++
		}
		next := s.extend(append(slices.Clip(start), c))
		if !isAlternative || slices.Compare(s.rank(next, len(start)), s.rank(best, len(start))) < 0 {
			best = next
		}
	}
	return best
}

// rank returns a sort key that is lower for a better chain. The chains being compared have chain[:shared] in
// common, so the expiry of those certificates is ignored.
func (s *search) rank(chain Chain, shared int) []int64 {
	var rootless int64
	if !s.isSelfSigned(chain[len(chain)-1]) {
		rootless = 1
	}
	expires, _ := chain[shared:].Expiry()
	return []int64{int64(len(s.problems(chain, s.now))), rootless, -expires.Unix()}
}

// ReplaceIssuer returns a copy of the chain in which c replaces the CA certificate with the same subject and key.
// It returns nil, nil if there is no such certificate or if it is already c. It fails if c is older, if c comes
// from a different CA, which would change who trusts the chain, or if the result has more [Chain.Problems].
func (chain Chain) ReplaceIssuer(c *x509.Certificate) (Chain, error) {
	at := slices.IndexFunc(chain, func(existing *x509.Certificate) bool { return SameSubjectAndKey(existing, c) })
	if at < 1 || c.Equal(chain[at]) { // index 0 is the leaf, which is never replaced
		return nil, nil
	}
	old, renewed, now := chain[at], slices.Clone(chain), time.Now()
	renewed[at] = c
	var v verifier
	sameCA := v.sameIssuer(c, old)
	if at+1 < len(chain) { // the chain contains old's issuer, so check the signature instead of the names
		sameCA = v.issued(chain[at+1], c)
	}
	switch problems := v.problems(renewed, now); {
	case newestFirst(c, old) > 0:
		return nil, fmt.Errorf("the chain already has a newer certificate: %s", Describe(old))
	case !sameCA:
		return nil, errors.New("the new certificate and the one in the chain were issued by different CAs")
	case len(problems) > len(v.problems(chain, now)):
		return nil, errors.Join(problems...)
	}
	return renewed, nil
}

// Problems returns the reasons why other programs may reject the chain at time now. It does not check name constraints.
func (chain Chain) Problems(now time.Time) []error { return new(verifier).problems(chain, now) }

func (v *verifier) problems(chain Chain, now time.Time) (problems []error) {
	casBelow := 0 // the CAs that count towards a path length constraint, which excludes self-issued ones
	for i, c := range chain {
		reportIf := func(found bool, what string) {
			if found {
				problems = append(problems, fmt.Errorf("the certificate of %s %s", Describe(c), what))
			}
		}
		reportIf(now.After(c.NotAfter), "has expired")
		reportIf(now.Add(clockSkew).Before(c.NotBefore), "is not valid yet")
		if i == 0 {
			continue
		}

		child := chain[i-1]
		if err := v.checkLink(c, child).signatureErr; err != nil {
			reportIf(true, "matches the issuer only by name: "+err.Error())
		}
		serial := AuthoritySerial(child)
		reportIf(!v.isCAWithUsage(c, x509.KeyUsageCertSign),
			"is not a CA certificate, or lacks the key usage keyCertSign")
		reportIf(c.Version >= 3 && !c.BasicConstraintsValid, "has no basic constraints")
		reportIf(keyIDsConflict(child.AuthorityKeyId, c.SubjectKeyId),
			"does not match the authority key ID in "+QuotedSubject(child))
		reportIf(serial != nil && serial.Cmp(c.SerialNumber) != 0,
			"does not match the authority serial number in "+QuotedSubject(child))
		reportIf(c.IsCA && c.MaxPathLen >= 0 && casBelow > c.MaxPathLen,
			"has more CAs below it than its path length allows")
		if !certnames.EqualDN(c.RawSubject, c.RawIssuer) {
			casBelow++
		}
	}
	return problems
}

// keyIDsConflict reports whether two key IDs are both present and not equal.
func keyIDsConflict(a, b []byte) bool { return len(a) > 0 && len(b) > 0 && !bytes.Equal(a, b) }

// AuthoritySerial returns the serial number in a certificate's authority key identifier, or nil. easy-rsa writes
// one, and OpenSSL then accepts only an issuer's certificate with that number.
func AuthoritySerial(c *x509.Certificate) *big.Int {
	var id struct {
		Key    []byte        `asn1:"optional,tag:0"`
		Issuer asn1.RawValue `asn1:"optional,tag:1"`
		Serial *big.Int      `asn1:"optional,tag:2"`
	}
	for _, e := range c.Extensions {
		if e.Id.Equal(asn1.ObjectIdentifier{2, 5, 29, 35}) { // id-ce-authorityKeyIdentifier
			if _, err := asn1.Unmarshal(e.Value, &id); err == nil {
				return id.Serial
			}
		}
	}
	return nil
}
