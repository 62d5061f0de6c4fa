//go:build !linux

package uncached

const directFlag = 0
