package certnames

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"

	"golang.org/x/crypto/cryptobyte"
	"golang.org/x/crypto/cryptobyte/asn1"
)

// Restrict returns the value of a name constraints extension that limits a CA's host names, email addresses and URIs
// to domains, and its IP addresses to networks. A domain includes its subdomains. If it starts with a dot, it includes
// only those. domains must not be empty.
//
// A verifier allows every name of a kind that the extension does not mention, so the result always covers all four
// kinds. Without networks, it excludes every IP address.
//
// original is the extension of a CA that is being cross-signed, and is empty if there is none. The result permits no
// name that original forbids. Restrict fails if a domain or network is outside original.
func Restrict(original []byte, domains []string, networks []netip.Prefix) ([]byte, error) {
	old, ok := readSubtrees(original)
	if len(original) > 0 && (!ok || slices.ContainsFunc(old, func(s subtree) bool { return s.bounded })) {
		return nil, errors.New("the original certificate's name constraints are malformed")
	}
	oldPermitted := map[asn1.Tag][]Name{}
	var permitted, excluded, otherKinds []Name
	for _, s := range old {
		switch kind := s.base.Kind; {
		case s.excluded:
			excluded = append(excluded, s.base)
		case kind == DNS || kind == IP || kind == Email || kind == URI:
			oldPermitted[kind] = append(oldPermitted[kind], s.base)
		default:
			otherKinds = append(otherKinds, s.base)
		}
	}

	isAllowed := func(n Name) bool {
		bases := oldPermitted[n.Kind]
		return (len(bases) == 0 || n.isWithinAny(bases)) && !n.isWithinAny(excluded)
	}
	for _, domain := range domains {
		if !isAllowed(Name{DNS, domain}) {
			return nil, fmt.Errorf("the original certificate's name constraints do not permit %q", domain)
		}
		permitted = append(permitted, Name{DNS, domain})
	}
	for _, network := range networks {
		if !isAllowed(networkName(network)) {
			return nil, fmt.Errorf("the original certificate's name constraints do not permit %s", network)
		}
		permitted = append(permitted, networkName(network))
	}
	if len(networks) == 0 {
		excluded = append(excluded,
			networkName(netip.MustParsePrefix("0.0.0.0/0")), networkName(netip.MustParsePrefix("::/0")))
	}

	for _, kind := range []asn1.Tag{Email, URI} {
		// For these kinds, example.org matches only that host, and .example.org only its subdomains.
		var wanted []Name
		for _, domain := range domains {
			wanted = append(wanted, Name{kind, domain}, Name{kind, "." + strings.TrimPrefix(domain, ".")})
		}
		common := intersect(wanted, oldPermitted[kind])
		if len(common) == 0 {
			// An empty list would permit everything. To permit nothing, exclude all that is permitted.
			common, excluded = wanted, append(excluded, wanted...)
		}
		permitted = append(permitted, common...)
	}
	return encodeSubtrees(append(permitted, otherKinds...), excluded)
}

// networkName encodes a network as the base of a subtree: its address, followed by its mask.
func networkName(network netip.Prefix) Name {
	address := network.Masked().Addr()
	return Name{IP, string(address.AsSlice()) + string(net.CIDRMask(network.Bits(), address.BitLen()))}
}

// intersect returns the subtrees that both lists permit. An empty old list permits everything.
func intersect(wanted, old []Name) (common []Name) {
	if len(old) == 0 {
		return wanted
	}
	for _, n := range slices.Concat(wanted, old) {
		if n.isWithinAny(wanted) && n.isWithinAny(old) {
			common = append(common, n)
		}
	}
	return common
}

// isWithinAny reports whether the whole subtree whose base is n lies inside one of the subtrees in bases.
func (n Name) isWithinAny(bases []Name) bool {
	return slices.ContainsFunc(bases, func(base Name) bool { return base.Kind == n.Kind && n.isWithin(base.Value) })
}

func (n Name) isWithin(base string) bool {
	switch {
	case n.Kind == IP:
		size := len(n.Value) / 2
		inside := len(base) == len(n.Value)
		for i := 0; inside && i < size; i++ {
			mask := base[size+i]
			inside = n.Value[size+i]&mask == mask && (n.Value[i]^base[i])&mask == 0
		}
		return inside
	case n.Kind == DNS:
		return base == "" || matchesHost(n.Value, base) || matchesHost(n.Value, "."+base)
	case n.Kind == Email && !strings.Contains(base, "@"): // n may be a single address
		return matchesHost(n.Value[strings.LastIndex(n.Value, "@")+1:], base)
	}
	return matchesHost(n.Value, base)
}

// encodeSubtrees is the inverse of readSubtrees. It omits duplicates.
func encodeSubtrees(permitted, excluded []Name) ([]byte, error) {
	var b cryptobyte.Builder
	b.AddASN1(asn1.SEQUENCE, func(b *cryptobyte.Builder) {
		addSubtrees(b, tag0, permitted)
		addSubtrees(b, tag1, excluded)
	})
	return b.Bytes()
}

func addSubtrees(b *cryptobyte.Builder, tag asn1.Tag, bases []Name) {
	if len(bases) == 0 {
		return
	}
	b.AddASN1(tag, func(b *cryptobyte.Builder) {
		for i, base := range bases {
			if !slices.Contains(bases[:i], base) {
				b.AddASN1(asn1.SEQUENCE, base.write)
			}
		}
	})
}
