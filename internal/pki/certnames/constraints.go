package certnames

import (
	"crypto/x509"
	stdasn1 "encoding/asn1"
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/crypto/cryptobyte"
	"golang.org/x/crypto/cryptobyte/asn1"
)

// Name constraints in a CA certificate limit the names that the CA may certify. This file predicts whether
// verifiers, namely OpenSSL and Go's crypto/x509, will accept a name. Where they differ, the result is
// uncertain, and causes a warning instead of an error.

// hostInCN matches the common names (CN) that OpenSSL treats as host names.
var hostInCN = regexp.MustCompile(`^\w([\w-]*\w)?(\.\w([\w-]*\w)?)+$`)

// ConstrainedNames returns the names in a certificate to which name constraints apply: the subject
// alternative names, the subject unless it is empty, and the email addresses in the subject. For an
// end-entity certificate without DNS names, it adds each common name that looks like a host name.
// If the alternative names are malformed, it returns the names from the subject together with the error.
func ConstrainedNames(c *x509.Certificate) ([]Name, error) {
	var subject []attributeSET
	if _, err := stdasn1.Unmarshal(c.RawSubject, &subject); err != nil {
		return nil, err
	}
	names, sanErr := ParseSANs(c.Extensions)
	if len(subject) > 0 {
		names = append(names, Name{Directory, string(c.RawSubject)})
	}

	usesCN := !c.IsCA && !HasKind(names, DNS)
	for _, a := range slices.Concat(subject...) {
		if oid := a.Type.String(); oid == oidEmail && a.Value.Tag != stdasn1.TagIA5String {
			return nil, errors.New("the email address in the subject must be an IA5String, as OpenSSL requires")
		} else if oid == oidEmail {
			names = append(names, Name{Email, a.text()})
		} else if oid == oidCommonName && usesCN && hostInCN.MatchString(a.text()) {
			names = append(names, Name{DNS, a.text()})
		}
	}
	return names, sanErr
}

// subtree is one name constraint, a GeneralSubtree of RFC 5280.
type subtree struct {
	base     Name
	excluded bool // the subtree is excluded rather than permitted
	bounded  bool // the subtree has a minimum or maximum field, which RFC 5280 forbids
}

// readSubtrees parses the value of a name constraints extension, which lists the permitted subtrees under
// tag [0] and the excluded subtrees under tag [1]. ok is false if the value is malformed.
func readSubtrees(s cryptobyte.String) (all []subtree, ok bool) {
	var lists cryptobyte.String
	ok = s.ReadASN1(&lists, asn1.SEQUENCE) && s.Empty()
	for _, tag := range []asn1.Tag{tag0, tag1} {
		var list, entry cryptobyte.String
		ok = ok && lists.ReadOptionalASN1(&list, nil, tag)
		for ok && !list.Empty() {
			var base Name
			ok = list.ReadASN1(&entry, asn1.SEQUENCE) && base.read(&entry)
			all = append(all, subtree{base: base, excluded: tag == tag1, bounded: !entry.Empty()})
		}
	}
	return all, ok && lists.Empty()
}

// CheckConstraints checks names against the value of a name constraints extension (RFC 5280, 4.2.1.10).
// It returns an error if a name certainly violates the constraints. Otherwise it returns a warning if a
// constraint cannot be evaluated, or if verifiers disagree about it.
//
// Both messages start with a verb. The caller must prefix them with a description of the CA certificate.
func CheckConstraints(names []Name, constraints []byte) (warning string, err error) {
	subtrees, ok := readSubtrees(constraints)
	if !ok {
		return "has name constraints that cannot be parsed, so clients may reject the certificates below it", nil
	}
	for _, n := range names {
		// A name is restricted if any permitted subtree applies to it, and must then be inside one of them.
		var restricted, permitted, excluded bool
		for _, s := range subtrees {
			if !s.appliesTo(n) {
				continue
			}
			inside, certain := s.contains(n)
			if !certain || s.bounded {
				inside = !s.excluded // assume the result that allows the name
				warning = fmt.Sprintf("has a constraint on the %s that cannot be checked, "+
					"or that verifiers interpret differently: some clients may reject that name, so test yours", n)
			}
			if s.excluded {
				excluded = excluded || inside
			} else {
				restricted, permitted = true, permitted || inside
			}
		}
		if excluded || (restricted && !permitted) {
			return "", fmt.Errorf("does not permit the %s", n)
		}
	}
	return warning, nil
}

// appliesTo reports whether the subtree constrains names of n's kind and, for an otherName, of its type.
// An email constraint also applies to internationalised addresses, which are encoded as otherNames.
func (s subtree) appliesTo(n Name) bool {
	oid, _ := n.parseOtherName()
	baseOID, _ := s.base.parseOtherName()
	return (n.Kind == s.base.Kind && oid == baseOID) || (oid == oidUTF8Email && s.base.Kind == Email)
}

// contains reports whether n is inside the subtree. certain is false if the comparison is unsupported or
// if verifiers disagree about the result.
//
// A URI without a host, or an email address without "@", violates every constraint of its kind. An empty
// constraint of these two kinds matches no name in OpenSSL, but every name in Go.
func (s subtree) contains(n Name) (inside, certain bool) {
	insideIfViolating := s.excluded // a name violates an excluded subtree from inside, and a permitted one from outside
	base, name := s.base.Value, n.Value
	switch n.Kind {
	case DNS:
		inside = base == "" || matchesHost(name, base) || matchesHost(name, "."+base)
		_, parent, _ := strings.Cut(base, ".")
		// If a.example.com is excluded, *.example.com is outside the subtree but still covers that host.
		// This is the only uncertain result for a DNS name.
		wildcardCoversExcluded := s.excluded && matchesHost(name, "*."+parent)
		return inside, inside || !wildcardCoversExcluded
	case Email:
		at, baseAt := strings.LastIndex(name, "@"), strings.LastIndex(base, "@")
		if at < 0 {
			return insideIfViolating, true
		}
		// The constraint is "host", "@host" or "user@host". In the last case, the user must match exactly.
		localPartMatches := baseAt <= 0 || name[:at] == base[:baseAt]
		return localPartMatches && matchesHost(name[at+1:], base[baseAt+1:]), base != ""
	case URI:
		u, err := url.Parse(name)
		if err != nil || u.Hostname() == "" {
			return insideIfViolating, true
		}
		// OpenSSL 3.0 treats everything up to the next colon as the host or, if there is none, up to the next
		// slash. A violation is certain, but a pass is certain only if OpenSSL's host passes too.
		_, rest, _ := strings.Cut(name, "://")
		opensslHost, _, hasColon := strings.Cut(rest, ":")
		if !hasColon {
			opensslHost, _, _ = strings.Cut(rest, "/")
		}
		inside = matchesHost(u.Hostname(), base)
		opensslAgrees := inside == matchesHost(opensslHost, base)
		violates := inside == insideIfViolating
		return inside, base != "" && (violates || opensslAgrees)
	case IP:
		// The constraint is an address followed by a mask of the same length. The name is inside if it is of
		// the same IP version, and equals that address in every bit that is set in the mask.
		inside = len(base) == 2*len(name)
		for i := 0; inside && i < len(name); i++ {
			inside = (name[i]^base[i])&base[len(name)+i] == 0
		}
		return inside, true
	case Directory:
		// A distinguished name is inside the subtree if its components start with those of the constraint.
		parts, ok := canonicalRDNs([]byte(name))
		prefix, prefixOK := canonicalRDNs([]byte(base))
		return len(prefix) <= len(parts) && slices.Equal(prefix, parts[:len(prefix)]), ok && prefixOK
	}
	return false, false
}

// matchesHost reports whether host equals base or, if base starts with a dot, is a subdomain of it.
// It ignores the case of ASCII letters.
func matchesHost(host, base string) bool {
	host, base = lowerASCII(host), lowerASCII(base)
	return host == base || (strings.HasPrefix(base, ".") && strings.HasSuffix(host, base))
}
