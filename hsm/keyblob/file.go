package keyblob

import (
	"fmt"
)

// File is what sc-hsm-tool --wrap-key writes. Only Blob is authenticated. Callers compare
// what the other fields say about the key with the unwrapped key.
type File struct {
	// Blob is the key blob, of at most MaxBlob bytes.
	Blob []byte
	// Description is the key's PKCS#15 description, one complete DER element, or nil. Its
	// tag gives the kind of key: DescriptionRSA, DescriptionEC or DescriptionAES.
	Description []byte
	// Certificate is one complete DER element, an authenticated CV request, a CV certificate or an
	// X.509 certificate, or nil. An X.509 certificate needs a Description before it.
	Certificate []byte
	// Issuers are the CV certificates of the issuers, one behind the other, which the vendor's
	// scripts add to that of the key; or nil.
	Issuers []byte
}

// Tags of the elements.
const (
	DescriptionRSA   = 0x30
	DescriptionEC    = 0xA0
	DescriptionAES   = 0xA8
	CertificateCVReq = 0x67
	CertificateCV    = 0x7F21
	CertificateX509  = 0x30

	tagSequence    = 0x30
	tagOctetString = 0x04
)

// ParseFile reads a wrapped-key file. It accepts strict DER only: no bytes after the end,
// and no length longer than needed. It does not parse the parts. The File keeps no
// reference to data. Errors: [ErrMalformed].
func ParseFile(data []byte) (*File, error) {
	f, err := parseFile(data)
	if err != nil {
		return nil, fmt.Errorf("keyblob: wrapped-key file: %w", err)
	}
	return f, nil
}

func parseFile(data []byte) (*File, error) {
	if len(data) > MaxFile {
		return nil, fmt.Errorf("%w: %d bytes, at most %d", ErrMalformed, len(data), MaxFile)
	}
	outer, rest, err := readElement(data)
	if err != nil {
		return nil, err
	}
	if outer.tag != tagSequence || len(rest) > 0 {
		return nil, fmt.Errorf("%w: not one SEQUENCE", ErrMalformed)
	}
	blob, rest, err := readElement(outer.content)
	if err != nil {
		return nil, err
	}
	if blob.tag != tagOctetString || len(blob.content) == 0 || len(blob.content) > MaxBlob {
		return nil, fmt.Errorf("%w: the first element is not an OCTET STRING with a key blob", ErrMalformed)
	}
	f := &File{Blob: clone(blob.content)}
	for len(rest) > 0 {
		var next element
		if next, rest, err = readElement(rest); err != nil {
			return nil, err
		}
		switch {
		case f.Description == nil && f.Certificate == nil && isDescription(next.tag):
			f.Description = clone(next.whole)
		case f.Certificate == nil && isCertificate(next.tag):
			f.Certificate = clone(next.whole)
		case next.tag == CertificateCV && f.Certificate != nil && f.Certificate[0] != CertificateX509:
			f.Issuers = append(f.Issuers, next.whole...)
		default:
			return nil, fmt.Errorf("%w: unexpected element %X", ErrMalformed, next.tag)
		}
	}
	return f, nil
}

// Bytes returns the file in DER. ParseFile reads back the same File.
func (f *File) Bytes() ([]byte, error) {
	if len(f.Blob) > MaxBlob { // this limits the sums below
		return nil, fmt.Errorf("keyblob: wrapped-key file: %w: blob of %d bytes", ErrMalformed, len(f.Blob))
	}
	content := appendElement(nil, tagOctetString, f.Blob)
	content = append(content, f.Description...)
	content = append(content, f.Certificate...)
	content = append(content, f.Issuers...)
	data := appendElement(nil, tagSequence, content)
	parsed, err := ParseFile(data)
	if err != nil {
		return nil, err
	}
	// An element in the wrong field, or several in one, would be read back differently.
	if string(parsed.Description) != string(f.Description) || string(parsed.Certificate) != string(f.Certificate) || string(parsed.Issuers) != string(f.Issuers) {
		return nil, fmt.Errorf("keyblob: wrapped-key file: %w: parts in the wrong place", ErrMalformed)
	}
	return data, nil
}

func isDescription(tag int) bool {
	return tag == DescriptionRSA || tag == DescriptionEC || tag == DescriptionAES
}

func isCertificate(tag int) bool {
	return tag == CertificateCVReq || tag == CertificateCV || tag == CertificateX509
}

// element is one DER element.
type element struct {
	tag            int
	whole, content []byte
}

func readElement(data []byte) (e element, rest []byte, err error) {
	errNotDER := fmt.Errorf("%w: not DER", ErrMalformed)
	if len(data) < 2 {
		return element{}, nil, errNotDER
	}
	tag, header := int(data[0]), 2
	if tag&0x1F == 0x1F { // the only longer tag in these files
		if tag, header = tag<<8|int(data[1]), 3; tag != CertificateCV || len(data) < header {
			return element{}, nil, errNotDER
		}
	}
	n := int(data[header-1])
	if n >= 0x80 {
		lengthBytes := n - 0x80
		if lengthBytes < 1 || lengthBytes > 2 || len(data) < header+lengthBytes || data[header] == 0 {
			return element{}, nil, errNotDER
		}
		n = 0
		for _, b := range data[header : header+lengthBytes] {
			n = n<<8 | int(b)
		}
		header += lengthBytes
		if n < 0x80 {
			return element{}, nil, errNotDER
		}
	}
	if n > len(data)-header {
		return element{}, nil, errNotDER
	}
	end := header + n
	return element{tag: tag, whole: data[:end], content: data[header:end]}, data[end:], nil
}

func appendElement(out []byte, tag byte, content []byte) []byte {
	n := len(content)
	switch {
	case n < 0x80:
		out = append(out, tag, byte(n))
	case n < 0x100:
		out = append(out, tag, 0x81, byte(n))
	default:
		out = append(out, tag, 0x82, byte(n>>8), byte(n))
	}
	return append(out, content...)
}
