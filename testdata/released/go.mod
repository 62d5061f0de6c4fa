// This file excludes the samples from the zip of the root module. Nothing is built with it.
module github.com/keycustodian/keycustodian/testdata/released
