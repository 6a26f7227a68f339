package bench;

import jakarta.persistence.Entity;
import jakarta.persistence.GeneratedValue;
import jakarta.persistence.Id;
import jakarta.persistence.ManyToOne;
import java.util.List;
import java.util.UUID;

/** The entities of {@link Shop} and {@link LocalWarehouse}. checkout.go creates their tables. */
final class Entities {
    static final List<Class<?>> OF_SALES =
            List.of(Customer.class, Address.class, CartItem.class, Purchase.class, Line.class);
    static final List<Class<?>> OF_WAREHOUSE = List.of(Product.class, Price.class, Stock.class);

    private Entities() {}

    @Entity(name = "Customer")
    static class Customer {
        @Id
        int id;

        String name;
        String currency;
    }

    @Entity(name = "Address")
    static class Address {
        @Id
        int customer;

        String street;
        String city;
    }

    @Entity(name = "CartItem")
    static class CartItem {
        @Id
        int id;

        int customer;
        int product;
        int quantity;
    }

    @Entity(name = "Purchase")
    static class Purchase {
        @Id
        @GeneratedValue
        UUID id;

        int customer;
        String recipient;
        /** Whether this is the customer's first purchase. */
        boolean welcome;

        long total;
    }

    @Entity(name = "Line")
    static class Line {
        @Id
        @GeneratedValue
        UUID id;

        @ManyToOne
        Purchase purchase;

        int product;
        String description;
        int quantity;
        long cents;
    }

    @Entity(name = "Product")
    static class Product {
        @Id
        int id;

        String name;
    }

    @Entity(name = "Price")
    static class Price {
        @Id
        int id;

        int product;
        String currency;
        long cents;
    }

    @Entity(name = "Stock")
    static class Stock {
        @Id
        int product;

        long sold;
    }
}
