//go:build !unix

package transport

func descriptors() int { return 1 << 20 }
