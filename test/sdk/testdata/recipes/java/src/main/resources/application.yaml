server.address: 127.0.0.1
logging.level.root: warn
concordat.routes: [{paths: /bookings, incoming: require}]
