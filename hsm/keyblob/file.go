package keyblob

import (
	"fmt"
)

// File is a wrapped-key file, as written by sc-hsm-tool --wrap-key: a DER SEQUENCE of the fields below, in
// order. Only Blob is authenticated, so the caller must check the other fields against the unwrapped key.
type File struct {
	// Blob is the key blob, of at most MaxBlob bytes.
	Blob []byte
	// Description is the key's PKCS#15 description, one complete DER element, or nil. Its
	// tag gives the kind of key: DescriptionRSA, DescriptionEC or DescriptionAES.
	Description []byte
	// Certificate is one complete DER element, or nil. It is a card-verifiable (CV) certificate, an
	// authenticated CV request or an X.509 certificate. An X.509 certificate requires a Description,
	// because it has the same tag as an RSA description and would be parsed as one.
	Certificate []byte
	// Issuers holds the concatenated CV certificates of the issuers, or is nil. The vendor's scripts
	// append them to the key's certificate.
	Issuers []byte
}

// These are the DER tags of the elements of a [File].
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

// ParseFile parses a wrapped-key file into its parts, without parsing the parts themselves. It requires
// strict DER, with minimal lengths and no trailing bytes. The result does not alias data.
// The error wraps [ErrMalformed].
func ParseFile(data []byte) (*File, error) {
	f, err := parseFile(data)
	if err != nil {
		return nil, fmt.Errorf("keyblob: wrapped-key file: %w", err)
	}
	return f, nil
}

func parseFile(data []byte) (*File, error) {
	if len(data) > MaxFile {
		return nil, fmt.Errorf("%w: the size of %d bytes exceeds the limit of %d", ErrMalformed, len(data), MaxFile)
	}
	outer, rest, err := readElement(data)
	if err != nil {
		return nil, err
	}
	if outer.tag != tagSequence || len(rest) > 0 {
		return nil, fmt.Errorf("%w: expected a single ASN.1 SEQUENCE "+
			"(the file is damaged or in another format)", ErrMalformed)
	}
	blob, rest, err := readElement(outer.content)
	if err != nil {
		return nil, err
	}
	if blob.tag != tagOctetString || len(blob.content) == 0 || len(blob.content) > MaxBlob {
		return nil, fmt.Errorf("%w: the first element must be an OCTET STRING containing a wrapped key "+
			"(the file is damaged or in another format)", ErrMalformed)
	}
	f := &File{Blob: clone(blob.content)}

	// The remaining elements are optional, and their tags overlap, so an element's role also depends on what
	// precedes it. Issuers can only follow a CV certificate or request.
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
			return nil, fmt.Errorf("%w: unexpected element %X "+
				"(the file is damaged or in another format)", ErrMalformed, next.tag)
		}
	}
	return f, nil
}

// Bytes encodes f in DER. It returns [ErrMalformed] unless [ParseFile] would read back the same File.
func (f *File) Bytes() ([]byte, error) {
	if len(f.Blob) > MaxBlob { // bounds the lengths that are encoded below
		return nil, fmt.Errorf("keyblob: wrapped-key file: %w: the wrapped key is too large (%d bytes)",
			ErrMalformed, len(f.Blob))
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
	if string(parsed.Description) != string(f.Description) || string(parsed.Certificate) != string(f.Certificate) ||
		string(parsed.Issuers) != string(f.Issuers) {
		return nil, fmt.Errorf("keyblob: wrapped-key file: %w: the description or a certificate is in the wrong field",
			ErrMalformed)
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
	whole, content []byte // with and without the tag and length
}

// readElement parses the first DER element of data, and returns it with the bytes that follow it.
func readElement(data []byte) (e element, rest []byte, err error) {
	errNotDER := fmt.Errorf("%w: invalid DER encoding (the file is damaged or in another format)", ErrMalformed)
	if len(data) < 2 {
		return element{}, nil, errNotDER
	}
	tag := int(data[0])
	headerLen := 2        // the tag and the first length byte
	if tag&0x1F == 0x1F { // a multi-byte tag; CertificateCV is the only one in these files
		tag, headerLen = tag<<8|int(data[1]), 3
		if tag != CertificateCV || len(data) < headerLen {
			return element{}, nil, errNotDER
		}
	}
	contentLen := int(data[headerLen-1])
	if contentLen >= 0x80 {
		// In the long form, the low bits count the length bytes that follow. DER forbids a leading zero,
		// and forbids this form for a length below 0x80.
		lengthBytes := contentLen - 0x80
		supported := lengthBytes == 1 || lengthBytes == 2
		if !supported || len(data) < headerLen+lengthBytes || data[headerLen] == 0 {
			return element{}, nil, errNotDER
		}
		contentLen = 0
		for _, b := range data[headerLen : headerLen+lengthBytes] {
			contentLen = contentLen<<8 | int(b)
		}
		headerLen += lengthBytes
		if contentLen < 0x80 {
			return element{}, nil, errNotDER
		}
	}
	if contentLen > len(data)-headerLen {
		return element{}, nil, errNotDER
	}
	end := headerLen + contentLen
	return element{tag: tag, whole: data[:end], content: data[headerLen:end]}, data[end:], nil
}

// appendElement appends a DER element to out. It encodes lengths of up to 65,535 bytes.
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
