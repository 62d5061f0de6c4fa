package api

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
)

// ErrSecrets means that a body of [TypeSecrets] is malformed.
var ErrSecrets = errors.New("malformed secrets in the request body")

// EncodeSecrets returns a body of type [TypeSecrets], in which each secret is preceded by its length as two
// big-endian bytes. Such bodies are sent only over the Unix socket. They are not JSON, because strings
// cannot be wiped from memory. The caller must wipe the result.
func EncodeSecrets(secrets ...[]byte) ([]byte, error) {
	size := 0
	for _, s := range secrets {
		if len(s) > MaxSecret {
			return nil, fmt.Errorf("%w: a secret is longer than %d bytes", ErrSecrets, MaxSecret)
		}
		size += 2 + len(s)
	}
	body := make([]byte, 0, size) // exact capacity, because a reallocation would leave an unwiped copy
	for _, s := range secrets {
		body = binary.BigEndian.AppendUint16(body, uint16(len(s)))
		body = append(body, s...)
	}
	return body, nil
}

// ReadSecrets decodes a body of type [TypeSecrets], which must contain exactly count secrets. The caller
// must wipe the returned secrets, even if there is an error.
func ReadSecrets(r io.Reader, count int) ([][]byte, error) {
	secrets := make([][]byte, 0, count)
	for range count {
		var length [2]byte
		if _, err := io.ReadFull(r, length[:]); err != nil {
			return secrets, fmt.Errorf("%w: found only %d of %d secrets", ErrSecrets, len(secrets), count)
		}
		n := int(binary.BigEndian.Uint16(length[:]))
		if n > MaxSecret {
			return secrets, fmt.Errorf("%w: a secret is longer than %d bytes", ErrSecrets, MaxSecret)
		}
		s := make([]byte, n)
		secrets = append(secrets, s) // append before reading, so that the caller also wipes a partial secret
		if _, err := io.ReadFull(r, s); err != nil {
			return secrets, fmt.Errorf("%w: a secret is truncated", ErrSecrets)
		}
	}
	if n, _ := io.ReadFull(r, make([]byte, 1)); n != 0 {
		return secrets, fmt.Errorf("%w: unexpected data after the last secret", ErrSecrets)
	}
	return secrets, nil
}
