package certfile

import (
	"crypto/tls"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// load is like tls.LoadX509KeyPair, but accepts the variations in PEM files that textfile.Blocks
// tolerates. If a file has the wrong kind of content, the error describes what it contains.
func load(certPath, keyPath string) (none tls.Certificate, err error) {
	certs, err := readPEM(certPath)
	if err != nil {
		return none, err
	}
	keys, err := readPEM(keyPath)
	if err != nil {
		return none, err
	}
	defer func() {
		for _, block := range keys.Blocks {
			clear(block.Bytes)
		}
	}()

	chain := encodeMatching(certs, func(block *pem.Block) bool { return block.Type == "CERTIFICATE" })
	if chain == nil {
		return none, fmt.Errorf("%s has no CERTIFICATE block, only %s", certPath, certs.DescribeTypes())
	}

	for _, block := range keys.Blocks {
		if block.Type == "ENCRYPTED PRIVATE KEY" || block.Headers["DEK-Info"] != "" {
			return none, fmt.Errorf("%s is encrypted, and the node cannot decrypt it at startup: "+
				"remove the passphrase with openssl pkey -in %s -out NEW", keyPath, keyPath)
		}
		if block.Type == "OPENSSH PRIVATE KEY" {
			return none, fmt.Errorf("%s holds an OPENSSH PRIVATE KEY, which is not supported for TLS: "+
				"convert a copy with ssh-keygen -p -m PKCS8 -f COPY", keyPath)
		}
	}
	key := encodeMatching(keys, func(block *pem.Block) bool { return strings.HasSuffix(block.Type, "PRIVATE KEY") })
	defer clear(key)
	if key == nil {
		return none, fmt.Errorf("%s has no PRIVATE KEY block, only %s", keyPath, keys.DescribeTypes())
	}
	return Parse(chain, key)
}

// Parse is like [tls.X509KeyPair], but returns a specific error if the chain is in the wrong order.
func Parse(chain, key []byte) (tls.Certificate, error) {
	pair, err := tls.X509KeyPair(chain, key)
	if err == nil {
		return pair, nil
	}

	file, _ := textfile.Blocks(chain) // for a malformed chain, the original error is returned below
	for _, block := range file.Blocks {
		if _, laterErr := tls.X509KeyPair(pem.EncodeToMemory(block), key); laterErr == nil {
			return pair, errors.New("the certificates are in the wrong order: " +
				"put the leaf certificate first, then its issuers")
		}
	}
	return pair, err
}

func readPEM(path string) (textfile.PEM, error) {
	content, err := os.ReadFile(path)
	if err != nil {
		return textfile.PEM{}, err
	}
	file, err := textfile.Blocks(content)
	if err == nil && len(file.Blocks) == 0 {
		err = errors.New("no PEM data found")
	}
	if err != nil {
		return file, fmt.Errorf("%s: %w", path, err)
	}
	return file, nil
}

func encodeMatching(file textfile.PEM, match func(*pem.Block) bool) (content []byte) {
	for _, block := range file.Blocks {
		if match(block) {
			content = append(content, pem.EncodeToMemory(block)...)
		}
	}
	return content
}
