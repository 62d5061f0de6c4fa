package transit

import (
	"context"
	"crypto/ed25519"
	"crypto/mldsa"
	"encoding/base64"
	"encoding/pem"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// export handles export/{type}/{key}, optionally followed by /{version}. {type} is "public-key" or "certificate-chain".
// It returns that item for the version in the path or, if the path has none, for all enabled versions.
func export(s *server, ctx context.Context, q *request) (*response, error) {
	key, err := s.lookUpKey(ctx, q.keyName)
	if isNotFound(err) {
		return nil, errEmptyNotFound
	}
	if err != nil {
		return nil, err
	}

	versions := key.Versions
	if text := q.pathValue("{version}"); text != "" {
		// The route matches only "latest" or a number of up to nine digits, such as "2" or "v2".
		number, _ := strconv.Atoi(strings.TrimPrefix(text, "v")) // "latest" yields 0, which selects the newest
		if number == 0 && text != "latest" {
			return nil, invalid("invalid version in the path: versions start at 1")
		}
		version, _, err := q.publicKeyOf(ctx, key, uint32(number))
		if err != nil {
			return nil, err
		}
		versions = []api.KeyVersion{version}
	}

	texts := map[string]string{}
	for _, v := range versions {
		if v.State != api.VersionEnabled {
			continue
		}
		text, err := s.exportVersion(ctx, q, key, v)
		if err != nil {
			return nil, err
		}
		if keytype.ByName(key.Type).Curve != nil {
			text = strings.TrimSpace(text) // Vault trims the PEM of elliptic-curve keys, but not that of RSA keys
		}
		texts[strconv.FormatUint(uint64(v.Number), 10)] = text
	}
	return keyResponse(q, key, "keys", texts), nil
}

// exportVersion returns the public key or the certificate chain of a version, whichever the path requests.
func (s *server) exportVersion(ctx context.Context, q *request, key api.Key, v api.KeyVersion) (string, error) {
	if q.pathValue("{type}") != "certificate-chain" {
		return publicText(v, q.fields.text("format"))
	}
	chain, err := s.chainText(ctx, key.Name, v)
	if err != nil {
		return "", err
	}
	if chain == "" {
		return "", invalid("version %d of key %s has no certificate-chain: %s", v.Number, q.keyName,
			hints.For(cause.NoCertificateStored))
	}
	return chain, nil
}

// refuseExport handles export/{export}/{key}, where {export} is a type that cannot be exported, such as "signing-key".
func refuseExport(_ *server, _ context.Context, q *request) (*response, error) {
	return nil, invalid("not supported: export of %.40s: %s; only public-key and certificate-chain can be exported",
		q.pathValue("{export}"), noExport)
}

// publicText returns the public key of a version in the format "pem", "der" or "raw". The last two are base64-encoded.
// An empty format means "raw" for Ed25519 and ML-DSA keys, and "pem" for other keys.
func publicText(v api.KeyVersion, format string) (string, error) {
	if len(v.Public) == 0 {
		return "", invalid("a symmetric key has no public key: only asymmetric keys, such as RSA or ECDSA, " +
			"have one to export")
	}
	public, _ := keytype.ParsePublic(v.Public) // a key that cannot be parsed still has the formats der and pem
	var raw []byte
	switch public := public.(type) {
	case ed25519.PublicKey:
		raw = public
	case *mldsa.PublicKey:
		raw = public.Bytes()
	}

	hasRawFormat := raw != nil
	switch {
	case format == "der":
		return base64.StdEncoding.EncodeToString(v.Public), nil
	case hasRawFormat && format != "pem":
		return base64.StdEncoding.EncodeToString(raw), nil
	case format == "raw":
		return "", invalid("format: raw is supported only for Ed25519 and ML-DSA keys; use pem or der")
	}
	text := string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: v.Public}))
	if hasRawFormat {
		text = strings.TrimSpace(text)
	}
	return text, nil
}
