package certfile

import (
	"crypto/tls"
	"fmt"
	"os"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// load is like tls.LoadX509KeyPair, but accepts the variations in PEM files that textfile.Blocks tolerates.
func load(certPath, keyPath string) (tls.Certificate, error) {
	chain, err := readPEM(certPath)
	if err != nil {
		return tls.Certificate{}, err
	}
	defer clear(chain) // the file may contain the key too
	key, err := readPEM(keyPath)
	if err != nil {
		return tls.Certificate{}, err
	}
	defer clear(key)
	return tls.X509KeyPair(chain, key)
}

// readPEM returns the blocks of a file in standard form. It fails if one is damaged, which crypto/tls would skip:
// a chain that a renewal has only half written must not replace the complete one.
func readPEM(path string) ([]byte, error) {
	content, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	file, err := textfile.Blocks(content)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	standard := file.Encode()
	for _, block := range file.Blocks {
		clear(block.Bytes)
	}
	return standard, nil
}
