module github.com/hashicorp/vault

go 1.27.0
