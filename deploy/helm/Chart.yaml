apiVersion: v2
name: concordat
description: Concordat's nodes, which also run the agents of your PostgreSQL, MySQL and MariaDB (experimental) databases
version: 0.1.0
kubeVersion: ">=1.26.0-0"
home: https://github.com/concordat-tx/concordat
