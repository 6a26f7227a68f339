// Package messages tests the recipes of docs/guides/job-queues.md with a real RabbitMQ and with Debezium. It has no
// API, and its tests have the build tag soak:
//
//	make soak PARTS='rabbitmq debezium'
package messages
