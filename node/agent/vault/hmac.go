package vault

import (
	"context"
	"crypto/hmac"
	"encoding/base64"

	"github.com/keycustodian/keycustodian/internal/keytype"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

func isHMAC(key api.Key) bool { return keytype.Named(key.Type).Family == keytype.HMAC }

func makeHMAC(s *server, ctx context.Context, q *request) (*answer, error) {
	hashName := q.hashName("algorithm")
	if _, err := q.keyFor(uint32(q.fields.number("key_version"))); err != nil {
		return nil, err
	}
	return s.each(ctx, q, nil, func(ctx context.Context, item fields) (map[string]any, error) {
		number := uint32(item.number("key_version"))
		key, err := q.keyFor(number)
		if err == nil {
			err = checkMinimum(key, number)
		}
		if err != nil {
			return nil, err
		}
		number, mac, err := s.hmacOf(ctx, key, number, hashName, item)
		if err != nil {
			return nil, err
		}
		return map[string]any{"hmac": encode(number, mac, base64.StdEncoding)}, nil
	})
}

// verifyHMAC has a device make the HMAC again. So it takes the right to make one.
func (s *server) verifyHMAC(ctx context.Context, key api.Key, hashName string, item fields) (map[string]any, error) {
	if item.text("signature") != "" {
		return nil, invalid("give only one of signature and hmac")
	}
	number, given, err := decode("hmac", item.text("hmac"), base64.StdEncoding)
	if err != nil {
		return nil, err
	}
	_, mac, err := s.hmacOf(ctx, key, number, hashName, item)
	if err != nil {
		return nil, err
	}
	return map[string]any{"valid": hmac.Equal(mac, given)}, nil
}

// hmacOf returns the HMAC of an item's input, and the version that made it. 0 is the newest.
func (s *server) hmacOf(ctx context.Context, key api.Key, number uint32, hashName string, item fields) (uint32, []byte, error) {
	custodian, able := s.custodian.(agent.HMACer)
	switch {
	case !able:
		return 0, nil, ofKey("hmac: there are no HMACs here: use nodectl key mac")
	case !isHMAC(key):
		return 0, nil, ofKey("hmac: key %s is of type %s, and only a key of type hmac makes HMACs here", key.Name, typeOf(key))
	case !keytype.IsHMACHash(hashes[hashName]):
		return 0, nil, ofKey("algorithm: unsupported algorithm %.40q: HMAC keys take sha2-256, sha2-384 or sha2-512 here", hashName)
	case !item.has("input"):
		return 0, nil, invalid("missing input")
	}
	version, err := s.enabledVersion(ctx, key, number)
	if err != nil {
		return 0, nil, err
	}
	mac, err := custodian.HMAC(ctx, agent.Ref(key.Name, version.Number), hashes[hashName], item.data("input"))
	if err != nil {
		return 0, nil, s.explain(ctx, err, api.VerbMAC, key.Name)
	}
	return version.Number, mac, nil
}
