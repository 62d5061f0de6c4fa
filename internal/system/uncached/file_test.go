package uncached

import (
	"bytes"
	"crypto/rand"
	"os"
	"path/filepath"
	"testing"
)

func TestUnalignedReadsMatchOrdinaryOnes(t *testing.T) {
	content, path := make([]byte, 3*4096+100), filepath.Join(t.TempDir(), "file")
	rand.Read(content)
	if err := os.WriteFile(path, content, 0o600); err != nil {
		t.Fatal(err)
	}
	file, err := Open(t.Context(), path)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	for _, offset := range []int64{0, 1, 4095, 4096, 12288, 12387, 12388, 20000} {
		for _, length := range []int{1, 100, 4096, 20000} {
			got, want := make([]byte, length), make([]byte, length)
			n, err := file.ReadAt(got, offset)
			wantN, wantErr := bytes.NewReader(content).ReadAt(want, offset)
			if n != wantN || err != wantErr || !bytes.Equal(got, want) {
				t.Errorf("%d bytes at %d: %d, %v; want %d, %v", length, offset, n, err, wantN, wantErr)
			}
		}
	}
}
