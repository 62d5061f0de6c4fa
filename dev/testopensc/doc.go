// Package testopensc runs OpenSC's tools against an emulated card, over a pcscd that belongs to one test. Only tests
// import it. It requires Linux, the build tag pkcs11, root, and the packages that make deps installs.
package testopensc
