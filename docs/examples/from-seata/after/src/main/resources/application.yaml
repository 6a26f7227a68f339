server.address: 127.0.0.1
---
spring.config.activate.on-profile: orders
spring.application.name: orders
spring.datasource.url: ${ORDERS_DATABASE}
concordat.destinations: ${stock.url}
---
spring.config.activate.on-profile: stock
spring.application.name: stock
spring.datasource.url: ${STOCK_DATABASE}
concordat.routes: [{paths: /stock/*/take, incoming: require}]
concordat.service.isolation: read-committed
