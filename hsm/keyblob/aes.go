package keyblob

import "fmt"

// encode appends the key's length in bytes, and then the key, to the plaintext of a blob.
func (k AES) encode(w *writer) error {
	if err := checkAESSize(len(k.Key)); err != nil {
		return err
	}
	w.uint16(len(k.Key))
	w.raw(k.Key)
	return nil
}

// decodeAES reverses AES.encode. The caller has already read the length, size, from r. algorithms is the
// list of permitted algorithms from the blob's header.
func decodeAES(r *reader, size int, algorithms []byte) (PrivateKey, error) {
	if err := checkAESSize(size); err != nil {
		return nil, err
	}
	key := r.raw(size, "key")
	if err := r.checkPadding(); err != nil { // also reports a failed read
		return nil, err
	}
	return AES{Key: clone(key), Algorithms: algorithms}, nil
}

func checkAESSize(size int) error {
	if size != 16 && size != 24 && size != 32 {
		return fmt.Errorf("%w: a key of %d bytes: 16, 24 or 32", ErrUnsupported, size)
	}
	return nil
}
