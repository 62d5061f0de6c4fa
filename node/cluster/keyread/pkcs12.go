package keyread

import (
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"fmt"
	"math/big"
	"strings"

	"software.sslmate.com/src/go-pkcs12"

	"github.com/keycustodian/keycustodian/internal/keys/privatekey"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
)

// A PKCS #12 file specifies the iteration counts (rounds) of its own key derivations, and go-pkcs12 does not limit
// them. So that a crafted file cannot hang nodectl, the counts are checked before the library sees the file.
//
// The file stores each key or certificate in a "bag" (RFC 7292), and groups the bags into parts, which may be
// encrypted. The file's MAC, each encrypted part and each encrypted key bag has its own iteration count.

// bundle is a PKCS #12 file together with what scan has found in it.
type bundle struct {
	der   []byte
	parts []encryptedPart
}

// encryptedPart is an EncryptedContentInfo of PKCS #7. Type is not checked, because go-pkcs12 ignores it too.
type encryptedPart struct {
	Type   asn1.ObjectIdentifier
	Scheme pkix.AlgorithmIdentifier
	Sealed []byte `asn1:"tag:0"`
}

// scanDepth limits the recursion of scan. It exceeds the depth at which a key bag has its PBKDF2 parameters.
const scanDepth = 20

const unreadablePKCS12 = "cannot parse the PKCS #12 file (%.200v): " +
	"pipe it through openssl pkcs12 -nodes, and pass - as the file name"

// fromPKCS12 parses a PKCS #12 file. It tries the empty passphrase before it requests one.
func fromPKCS12(der []byte, o Options) (*File, error) {
	var pfx struct {
		Version, Content asn1.RawValue
		MAC              struct {
			Digest, Salt asn1.RawValue
			Rounds       *big.Int
		}
	}
	// The MAC and its iteration count are optional, so a parse error is left for the library to judge.
	if _, err := asn1.Unmarshal(der, &pfx); err == nil {
		if err := privatekey.CheckRounds(pfx.MAC.Rounds); err != nil {
			return nil, err
		}
	}

	b := bundle{der: der}
	if err := b.scan(der, scanDepth); err != nil {
		return nil, err
	} else if len(b.parts) > 2 { // go-pkcs12 reads at most two
		return nil, fmt.Errorf(unreadablePKCS12, fmt.Sprint(len(b.parts), " encrypted parts, but the limit is 2"))
	}

	if f, err := b.decrypt(""); !errors.Is(err, privatekey.ErrPassphrase) {
		return f, err
	}
	return privatekey.TryPassphrases(o.passphrases, b.decrypt)
}

// scan walks der recursively and checks the iteration count of each key derivation that is visible without
// decryption. It records the encrypted parts in b.
func (b *bundle) scan(der []byte, remainingDepth int) (err error) {
	for remainingDepth > 0 {
		var element asn1.RawValue
		if der, err = asn1.Unmarshal(der, &element); err != nil {
			return nil // the end of the input, or a value that is not DER
		}
		// Identify the element by trial parsing. A parse error only means that the element has another type.
		var part encryptedPart
		if _, partErr := asn1.Unmarshal(element.FullBytes, &part); partErr == nil {
			b.parts = append(b.parts, part)
		}
		var typed pkix.AlgorithmIdentifier
		_, _ = asn1.Unmarshal(element.FullBytes, &typed)
		id := typed.Algorithm.String()
		if id == "1.2.840.113549.1.5.12" || strings.HasPrefix(id, "1.2.840.113549.1.12.1.") { // PBKDF2, pkcs-12PbeIds
			var values struct {
				Salt   asn1.RawValue
				Rounds *big.Int
			}
			if _, parseErr := asn1.Unmarshal(typed.Parameters.FullBytes, &values); parseErr == nil {
				if err := privatekey.CheckRounds(values.Rounds); err != nil {
					return err
				}
				continue
			}
		}
		if err := b.scan(element.Bytes, remainingDepth-1); err != nil {
			return err
		}
	}
	return nil
}

// decrypt returns the bundle's key and certificates, or [privatekey.ErrPassphrase] if the passphrase is wrong.
func (b *bundle) decrypt(passphrase string) (f *File, err error) {
	defer func() {
		recovered := recover()
		if fipsErr := fipsmode.ExplainPanic(recovered); fipsErr != nil {
			err = fipsErr
		} else if recovered != nil { // the block cipher panics on a ciphertext whose length go-pkcs12 has not checked
			err = errors.New("the file is damaged: copy or export the PKCS #12 file again")
		}
	}()
	passphrases := func() ([]string, error) { return []string{passphrase}, nil }

	// An encrypted part can contain further key derivations, so decrypt and scan each part first.
	for _, part := range b.parts {
		// A part is encrypted with either PBES2 (RFC 8018) or a legacy scheme, so try both. The one that does not
		// apply yields no plaintext. DecryptPBES2 requires the structure of an encrypted PKCS #8 key.
		asPKCS8, _ := asn1.Marshal([]any{part.Scheme, part.Sealed})
		plain, _ := privatekey.DecryptPBES2(asPKCS8, passphrases, func(p []byte) ([]byte, error) { return p, nil })
		// decryptLegacy returns one candidate plaintext for each encoding of the passphrase. Only the check of the
		// iteration counts matters here, so each candidate is scanned into a throwaway bundle.
		for _, content := range append(part.decryptLegacy(passphrase), plain) {
			defer secret.Wipe(content)
			if err := new(bundle).scan(content, scanDepth); err != nil {
				return nil, err
			}
		}
	}

	key, leaf, chain, decodeErr := pkcs12.DecodeChain(b.der, passphrase)
	if errors.Is(decodeErr, pkcs12.ErrIncorrectPassword) || errors.Is(decodeErr, pkcs12.ErrDecryption) {
		return nil, privatekey.ErrPassphrase
	}
	if decodeErr != nil {
		return nil, fmt.Errorf(unreadablePKCS12, decodeErr)
	}
	if f, err = singleKeyFile("PKCS #12", key); err == nil {
		f.Certificates = append(append(f.Certificates, leaf), chain...)
	}
	return f, err
}
